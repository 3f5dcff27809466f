//! What the services of one layer share: the engine, and every HTTP option with its default.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Response, header, request, response};

use crate::{
    key::{self, IdempotencyKey, Profile, Scope},
    layer::{
        fingerprinter::{Credentials, Fingerprinter, Hashing},
        framing::is_never_replayed,
        outcome::Outcome,
    },
    observe::{self, Event},
    reject::Rejection,
    run::{Engine, Function},
    store::RecordId,
};

/// The maximum time for which a response is held back until it is complete.
const LONGEST_RESPONSE_TIME: Duration = Duration::from_secs(30);

/// What the services of one layer share.
#[derive(Debug, Clone)]
pub(crate) struct Shared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) config: Config,
    /// Whether the warning about credentials without a scope was already logged.
    has_warned_unscoped: Arc<AtomicBool>,
}

impl Shared {
    pub(crate) fn new(engine: Engine) -> Self {
        Self { engine: Arc::new(engine), config: Config::default(), has_warned_unscoped: Arc::default() }
    }

    /// Returns how long a response is held back until it is complete, and how long its work continues after its client
    /// has disconnected.
    pub(crate) fn response_time(&self) -> Duration {
        self.engine.policy.lease.min(LONGEST_RESPONSE_TIME)
    }

    /// Starts the fingerprint of a request.
    pub(crate) fn fingerprint(&self, head: &request::Parts) -> Hashing {
        let Config { scope, key_headers, fingerprint, .. } = &self.config;
        let credentials = scope.is_none().then(|| Credentials::of(&head.headers, key_headers));
        if credentials.as_ref().is_some_and(|credentials| !credentials.is_empty())
            && !self.has_warned_unscoped.swap(true, Ordering::Relaxed)
        {
            observe::emit(&Event::Unscoped);
        }
        fingerprint.start(head, credentials.as_ref())
    }
}

type ScopeOf = dyn Fn(&request::Parts) -> Option<Scope> + Send + Sync;
type OutcomeOf = dyn Fn(&response::Parts) -> Outcome + Send + Sync;
type Customize = dyn Fn(&Rejection, &mut Response<Bytes>) + Send + Sync;

#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub(crate) methods: Vec<Method>,
    pub(crate) key_headers: Vec<HeaderName>,
    pub(crate) require_key: bool,
    pub(crate) scope: Option<Function<ScopeOf>>,
    pub(crate) fingerprint: Fingerprinter,
    pub(crate) request_limit: usize,
    pub(crate) outcome: Option<Function<OutcomeOf>>,
    pub(crate) not_replayed: Vec<HeaderName>,
    pub(crate) profile: Profile,
    pub(crate) rejection_response: Function<Customize>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            methods: vec![Method::POST, Method::PATCH],
            key_headers: key::HEADERS.to_vec(),
            require_key: false,
            scope: None,
            fingerprint: Fingerprinter::new(),
            request_limit: 1024 * 1024,
            outcome: None,
            not_replayed: vec![header::SET_COOKIE],
            profile: Profile::Default,
            rejection_response: Function(Arc::new(|_, _| {})),
        }
    }
}

impl Config {
    /// Returns the identity of the record for a request with a key.
    pub(crate) fn identify(&self, head: &request::Parts) -> Result<RecordId, Rejection> {
        let mut lines = self.key_headers.iter().flat_map(|name| head.headers.get_all(name)).peekable();
        if lines.peek().is_none() {
            return Err(Rejection::KeyMissing);
        }
        let key = IdempotencyKey::parse(lines, self.profile).map_err(Rejection::KeyMalformed)?;
        let scope = match &self.scope {
            None => Scope::NONE,
            // An empty scope identifies no caller.
            Some(scope) => (scope.0)(head).filter(|scope| !scope.is_empty()).ok_or(Rejection::UnknownCaller)?,
        };
        Ok(RecordId::new(scope, key))
    }

    /// Returns what a response says about its request.
    pub(crate) fn outcome_of(&self, head: &response::Parts) -> Outcome {
        let by_layer = || self.outcome.as_ref().map_or_else(|| Outcome::of(head), |function| (function.0)(head));
        head.extensions.get().copied().unwrap_or_else(by_layer)
    }

    /// Returns whether a response commits the handler's transaction. An error response does so only if the handler
    /// itself has added `Outcome::Done`. The outcome function of the layer is not enough.
    pub(crate) fn is_committed(&self, head: &response::Parts, trailers: Option<&HeaderMap>) -> bool {
        let is_good = head.status.is_success() || head.status.is_redirection();
        head.extensions.get::<Outcome>() == Some(&Outcome::Done)
            || (is_good && !is_grpc_error(&head.headers) && !trailers.is_some_and(is_grpc_error))
    }

    /// Returns which headers of a response are replayed.
    pub(crate) fn is_replayed(&self, headers: &HeaderMap) -> impl Fn(&HeaderName) -> bool {
        let is_never_replayed = is_never_replayed(headers);
        move |name| !self.not_replayed.contains(name) && !is_never_replayed(name)
    }

    /// Creates the response for a rejection.
    pub(crate) fn refuse(&self, rejection: &Rejection) -> Response<Bytes> {
        let mut response = rejection.response(self.profile);
        (self.rejection_response.0)(rejection, &mut response);
        response
    }
}

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Returns whether a gRPC response is an error. Its status is still 200, and the error is in the trailers, or in the
/// headers if there is no message.
fn is_grpc_error(fields: &HeaderMap) -> bool {
    fields.get(&GRPC_STATUS).is_some_and(|status| status != "0")
}
