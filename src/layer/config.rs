//! What the services of one layer share: the engine, and every HTTP option with its default.

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Method, Response, header, request, response};

use crate::{
    key::{self, IdempotencyKey, KeyError, KeySyntax, Profile, Scope},
    layer::{
        fingerprinter::{Credentials, Fingerprinter, Hashing, sent_uri},
        framing::{has, is_never_replayed},
        key_source::{KeySource, Place},
        outcome::Outcome,
        preset::{Preset, webhook},
        scope::ScopeSource,
    },
    observe::{self, Event, Throttle},
    reject::Rejection,
    run::{Engine, Function},
    store::RecordId,
};

/// The maximum time for which a response is held back by default, until it is complete.
const LONGEST_RESPONSE_TIME: Duration = Duration::from_secs(30);

/// The default for the largest body of a request.
pub(super) const REQUEST_LIMIT: usize = 1024 * 1024;

/// What the services of one layer share.
#[derive(Debug, Clone)]
pub(crate) struct Shared {
    pub(crate) engine: Arc<Engine>,
    pub(crate) config: Config,
    pub(crate) warnings: Arc<Warnings>,
    /// Whether actix-web is about to stop, so no more runs may start on its workers.
    #[cfg(feature = "actix-web")]
    pub(crate) is_stopping: Arc<AtomicBool>,
}

/// What a layer has logged, so that it does not flood the log.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    unscoped: AtomicBool,
    mismatch: AtomicBool,
    replaced_scope: AtomicBool,
    pub(crate) error_over_steps: Throttle,
    pub(crate) denial: Throttle,
    pub(crate) keyless: AtomicBool,
    pub(crate) failure: Throttle,
    pub(crate) in_flight: Throttle,
    pub(crate) only_status: Throttle,
    pub(crate) webhook: webhook::Warnings,
}

impl Shared {
    pub(crate) fn new(engine: Engine) -> Self {
        Self {
            engine: Arc::new(engine),
            config: Config::default(),
            warnings: Arc::default(),
            #[cfg(feature = "actix-web")]
            is_stopping: Arc::default(),
        }
    }

    /// Returns how long a response is held back until it is complete.
    pub(crate) fn response_time(&self) -> Duration {
        self.config.response_time.unwrap_or_else(|| self.default_response_time())
    }

    /// Returns its default, which is also how long a stream waits for a client that has stopped reading.
    pub(crate) fn default_response_time(&self) -> Duration {
        self.engine.policy.lease.min(LONGEST_RESPONSE_TIME)
    }

    /// Starts the fingerprint of a request.
    pub(crate) fn fingerprint(&self, head: &request::Parts) -> Hashing {
        self.warn_of_replaced_scope();
        let credentials = self.config.credentials(head);
        if credentials.as_ref().is_some_and(|credentials| !credentials.is_empty())
            && !self.warnings.unscoped.swap(true, Ordering::Relaxed)
        {
            observe::emit(&Event::Unscoped);
        }
        self.config.fingerprint.start(head, credentials.as_ref())
    }

    /// Logs once that a preset has replaced the scope function.
    pub(crate) fn warn_of_replaced_scope(&self) {
        if self.config.has_replaced_scope && !self.warnings.replaced_scope.swap(true, Ordering::Relaxed) {
            observe::emit(&Event::ScopeReplaced);
        }
    }

    /// Logs once why an equal retry can be a mismatch, if it can with this fingerprint.
    pub(crate) fn explain_mismatch(&self) {
        if self.config.fingerprint.compares_bytes() && !self.warnings.mismatch.swap(true, Ordering::Relaxed) {
            observe::emit(&Event::Mismatch);
        }
    }
}

type OutcomeOf = dyn Fn(&response::Parts) -> Outcome + Send + Sync;
type Commits = dyn Fn(&response::Parts) -> bool + Send + Sync;
type Customize = dyn Fn(&Rejection, &mut Response<Bytes>) + Send + Sync;

#[derive(Debug, Clone)]
pub(crate) struct Config {
    pub(crate) methods: Vec<Method>,
    pub(crate) key_headers: Vec<HeaderName>,
    pub(crate) key_source: Option<KeySource>,
    pub(crate) key_syntax: KeySyntax,
    pub(crate) require_key: bool,
    pub(crate) guard_keyless: bool,
    pub(crate) scope: Option<ScopeSource>,
    /// Whether a preset has replaced a scope function of the user.
    pub(crate) has_replaced_scope: bool,
    pub(crate) fingerprint: Fingerprinter,
    /// Whether the user or a preset has chosen the fingerprint.
    pub(crate) has_own_fingerprint: bool,
    pub(crate) request_limit: usize,
    pub(crate) response_time: Option<Duration>,
    pub(crate) stream_grace_period: Duration,
    pub(crate) outcome: Option<Function<OutcomeOf>>,
    pub(crate) not_replayed: Vec<HeaderName>,
    pub(crate) profile: Profile,
    pub(crate) preset: Preset,
    pub(crate) rejection_response: Function<Customize>,
    pub(crate) deprecated: DeprecatedOptions,
}

/// What only the deprecated setters need.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeprecatedOptions {
    /// The store with its own type, for the method `transactional`.
    pub(crate) store: Option<Arc<dyn Any + Send + Sync>>,
    pub(crate) commit_when: Option<Function<Commits>>,
    pub(crate) retry_after: Option<u64>,
    /// Applied in this order, before `rejection_response`.
    pub(crate) rejection_edits: Vec<Function<Customize>>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            methods: vec![Method::POST, Method::PATCH],
            key_headers: key::HEADERS.to_vec(),
            key_source: None,
            key_syntax: KeySyntax::new(),
            require_key: false,
            guard_keyless: false,
            scope: None,
            has_replaced_scope: false,
            fingerprint: Fingerprinter::new(),
            has_own_fingerprint: false,
            request_limit: REQUEST_LIMIT,
            response_time: None,
            stream_grace_period: Duration::from_secs(10 * 60),
            outcome: None,
            not_replayed: vec![header::SET_COOKIE],
            profile: Profile::Default,
            preset: Preset::None,
            rejection_response: Function(Arc::new(|_, _| {})),
            deprecated: DeprecatedOptions::default(),
        }
    }
}

impl Config {
    /// Returns whether a request has a key, needs one, or has to be read to find out.
    pub(crate) fn guards(&self, method: &str, has_header: impl Fn(&HeaderName) -> bool) -> bool {
        self.methods.iter().any(|guarded| guarded == method)
            && (self.require_key
                || self.guard_keyless
                || self.identifies_by_body()
                || self.key_headers.iter().any(has_header))
    }

    pub(crate) fn is_key_in_header(&self) -> bool {
        self.key_source.as_ref().is_none_or(|source| matches!(source.place, Place::Header(_)))
    }

    /// Returns whether [`identify`](Self::identify) looks at the body.
    pub(crate) fn identifies_by_body(&self) -> bool {
        !self.is_key_in_header() || self.preset.is_webhook()
    }

    /// Returns the identity of the record for a request, or `None` if it has no key and needs none.
    pub(crate) fn identify(&self, head: &request::Parts, body: &Bytes) -> Result<Option<RecordId>, Rejection> {
        self.preset.verify(head, body)?;
        let key = match &self.key_source {
            Some(source) if self.preset.is_webhook() => source.event(self.key_syntax, head, body)?,
            Some(source) => source.key(self.key_syntax, head, body)?,
            None => self.key(&head.headers).map_err(Rejection::KeyMalformed)?,
        };
        let Some(key) = key else {
            return if self.require_key { Err(Rejection::KeyMissing) } else { Ok(None) };
        };
        self.scoped(head, key).map(Some)
    }

    /// Returns the identity of the record for this key and the caller of this request.
    pub(crate) fn scoped(&self, head: &request::Parts, key: IdempotencyKey) -> Result<RecordId, Rejection> {
        let scope = self.scope.as_ref().map_or(Ok(Scope::NONE), |source| source.of(head))?;
        let scope = match self.preset {
            // A path contains no space, so this is unambiguous.
            Preset::AgenticCommerce => Scope::new(format!("{} {}", sent_uri(head).path(), scope.as_str())),
            _ => scope,
        };
        Ok(RecordId::new(scope, key))
    }

    /// Returns the credentials for the fingerprint, unless a scope distinguishes callers.
    pub(crate) fn credentials<'a>(&self, head: &'a request::Parts) -> Option<Credentials<'a>> {
        self.scope.is_none().then(|| Credentials::of(&head.headers, &self.key_headers))
    }

    /// Returns the key of a request, on which all its key headers must agree.
    fn key(&self, headers: &HeaderMap) -> Result<Option<IdempotencyKey>, KeyError> {
        let mut found = None;
        for name in self.key_headers.iter().filter(|name| has(headers, name)) {
            let key = self.key_syntax.parse_in(self.profile, headers.get_all(name))?;
            if found.is_some_and(|found| found != key) {
                return Err(KeyError::Conflicting);
            }
            found = Some(key);
        }
        Ok(found)
    }

    /// Returns which headers of a response are replayed.
    pub(crate) fn is_replayed(&self, headers: &HeaderMap) -> impl Fn(&HeaderName) -> bool {
        let is_never_replayed = is_never_replayed(headers);
        move |name| !self.not_replayed.contains(name) && !is_never_replayed(name)
    }

    /// Creates the response for a rejection. `lease_secs` is the rest of the lease of the run that has the key.
    pub(crate) fn refuse(&self, rejection: &Rejection, lease_secs: Option<u64>) -> Response<Bytes> {
        let detail = match (rejection, self.key_source.as_ref().and_then(KeySource::hint)) {
            (Rejection::KeyMalformed(KeyError::TooLong), _) => {
                let max = self.key_syntax.max_length;
                format!("The request was not executed because the key is longer than {max} characters.").into()
            }
            (Rejection::KeyMalformed(KeyError::Batch), _) => rejection.detail(),
            (Rejection::KeyMalformed(_), Some(hint)) => format!("{} {hint}", rejection.detail()).into(),
            (Rejection::KeyMissing, Some(hint)) => hint.into(),
            _ => rejection.detail(),
        };
        let mut response = rejection.response_with(self.profile, &detail);
        if let Some(seconds) = rejection.retry_after().and(self.deprecated.retry_after) {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.min(lease_secs.unwrap_or(seconds)).into());
        }
        self.deprecated.rejection_edits.iter().for_each(|edit| (edit.0)(rejection, &mut response));
        self.preset.edit(rejection, &detail, &mut response);
        (self.rejection_response.0)(rejection, &mut response);
        response
    }
}
