//! The HTTP front end: `IdempotencyLayer` and its options, in reading order.

#[cfg(feature = "actix-web")]
pub(crate) mod actix;
pub(crate) mod body;
mod capture;
pub(crate) mod config;
#[cfg(feature = "axum")]
pub(crate) mod extract;
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(crate) mod failure;
pub(crate) mod fingerprinter;
mod framing;
mod guard;
pub(crate) mod key_source;
mod keyless;
#[cfg(feature = "utoipa")]
mod openapi;
mod operate;
pub(crate) mod outcome;
mod preset;
pub(crate) mod run_to_end;
mod senders;
pub(crate) mod service;
mod stream;
mod upload;

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, Method, Response, header, request, response};
use tower_layer::Layer;

use crate::{
    key::{KeySyntax, Profile, Scope},
    layer::{
        config::{Config, Shared},
        fingerprinter::Fingerprinter,
        outcome::Outcome,
        service::Idempotency,
    },
    once::Once,
    reject::Rejection,
    run::{Engine, Function, OnAbandoned, OnOutage},
    store::{Store, TransactionalStore},
};

/// Headers that cannot carry the key, because they have another meaning.
const TAKEN: [HeaderName; 8] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::COOKIE,
    header::HOST,
    header::TE,
    header::TRANSFER_ENCODING,
];

/// Makes the unsafe requests of an application safe to retry.
///
/// The first request with a key runs, and each retry gets the same response without running again. Clones share the
/// store and all state, so you can use one layer for several routers. The default of each option is documented at its
/// setter.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use std::time::Duration;
///
/// use axum::{Router, routing::post};
/// use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, Scope};
///
/// /// Added to the extensions of a request by your authentication.
/// #[derive(Clone)]
/// struct Tenant(String);
///
/// /// Takes its `Attempt`, so a route without the layer responds with 500 instead of charging twice.
/// async fn create_charge(attempt: Attempt) -> String {
///     format!("charged: {}", attempt.key().as_str())
/// }
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .scope(|request| request.extensions.get::<Tenant>().map(|tenant| Scope::new(tenant.0.as_str())))
///     // Few clients retry a 409. So a retry waits for the first response, for longer than a crash can block
///     // its key (30 s).
///     .wait(Duration::from_secs(35));
///
/// // The layer guards only the routes that were added before it.
/// let app: Router = Router::new().route("/charges", post(create_charge)).route_layer(layer);
/// # }
/// ```
// A single pointer, because axum clones the layers of some routes and applies them anew for each request.
pub struct IdempotencyLayer<S> {
    pub(crate) shared: Arc<Shared>,
    store: PhantomData<fn() -> S>,
}

impl<S: Store> IdempotencyLayer<S> {
    /// Creates a layer with this store and the default configuration.
    #[must_use]
    pub fn new(store: S) -> Self {
        let store = Arc::new(store);
        let mut shared = Shared::new(Engine::new(Arc::clone(&store) as _, None));
        shared.config.deprecated.store = Some(store);
        Self { shared: Arc::new(shared), store: PhantomData }
    }

    /// Creates a layer like [`new`](Self::new) that also commits a handler's writes to the store's database. The writes
    /// and the response commit together, or neither does.
    ///
    /// **A successful response commits the writes, even after an early `return Ok(..)`**, where sqlx alone would roll
    /// back. To undo them, return an error or call `rollback` on the transaction.
    ///
    /// The handler gets the transaction from its [`Attempt`](crate::Attempt::transaction). The documentation of each
    /// store shows how to use it. The layer commits it when the response is complete and before it is sent, if the
    /// status is 2xx or 3xx and the response is stored. Otherwise the layer rolls it back: after any other response, an
    /// error, a panic or an incomplete body. The key then ends as it does without a transaction. To commit with an
    /// error status or a gRPC error too, add [`Outcome::Done`] to the extensions of the response.
    ///
    /// If the commit fails, all writes are rolled back, and the client gets
    /// [`NotCommitted`](crate::Rejection::NotCommitted) (503) instead of the response. The run counts as interrupted,
    /// because the handler may have called another service. The extensions of the 503 contain the cause as a
    /// [`StoreError`](crate::store::StoreError), for your log. If it is not known whether the commit failed, the store
    /// finds out, and a retry gets the response or runs again.
    ///
    /// A run without a record ([`OnOutage::Proceed`](crate::OnOutage::Proceed)) has no transaction.
    ///
    /// ```
    /// # use tower_idempotency::{IdempotencyLayer, store::TransactionalStore};
    /// # fn guard(store: impl TransactionalStore) {
    /// let layer = IdempotencyLayer::transactional(store);
    /// # let _ = layer;
    /// # }
    /// ```
    #[must_use]
    pub fn transactional(store: S) -> Self
    where
        S: TransactionalStore,
    {
        let store = Arc::new(store);
        Self { shared: Arc::new(Shared::new(Engine::new(Arc::clone(&store) as _, Some(store)))), store: PhantomData }
    }
}

impl<S> IdempotencyLayer<S> {
    pub(crate) fn set(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut Arc::make_mut(&mut self.shared).config);
        self
    }

    pub(crate) fn engine_mut(&mut self) -> &mut Engine {
        Arc::make_mut(&mut Arc::make_mut(&mut self.shared).engine)
    }
}

/// Which requests are guarded, and how the layer recognizes a retry.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use axum::{Router, body::Body, http::{HeaderName, Method, Request, StatusCode}, routing::post};
/// use tower::ServiceExt;
/// use tower_idempotency::{Fingerprinter, IdempotencyLayer, MemoryStore};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .methods([Method::POST, Method::DELETE])
///     .key_headers([HeaderName::from_static("x-request-id")])
///     .require_key()
///     .fingerprint(Fingerprinter::new().canonical_json())
///     .request_limit(64 * 1024);
///
/// let app = Router::new().route("/charges", post(async || "charged")).route_layer(layer);
/// for (key, status) in [("order-7001", StatusCode::OK), ("order 7001", StatusCode::BAD_REQUEST)] {
///     let request = Request::post("/charges").header("x-request-id", key).body(Body::empty())?;
///     assert_eq!(app.clone().oneshot(request).await?.status(), status);
/// }
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the guarded methods. Default: POST and PATCH.
    ///
    /// # Panics
    ///
    /// Panics if the list is empty.
    #[must_use]
    #[track_caller]
    pub fn methods(self, methods: impl IntoIterator<Item = Method>) -> Self {
        let methods: Vec<_> = methods.into_iter().collect();
        assert!(!methods.is_empty(), "an idempotency layer needs at least one method to guard");
        self.set(|config| config.methods = methods)
    }

    /// Sets the request headers that can carry the key. Default: `Idempotency-Key` and `X-Idempotency-Key`, because
    /// Go's `net/http` repeats a POST by itself if it has either of them.
    ///
    /// A key counts as the same in each of these headers. A request with different keys in them is refused with 400.
    ///
    /// # Panics
    ///
    /// Panics if the list is empty, or if a header has another meaning in HTTP, such as `Content-Type` or
    /// `Authorization`.
    #[must_use]
    #[track_caller]
    pub fn key_headers(self, names: impl IntoIterator<Item = HeaderName>) -> Self {
        let mut headers = Vec::new();
        for name in names {
            assert!(!TAKEN.contains(&name), "{name} cannot carry an idempotency key");
            headers.push(name);
        }
        assert!(!headers.is_empty(), "an idempotency layer needs at least one header for the key");
        self.set(|config| (config.key_headers, config.key_source) = (headers, None))
    }

    /// Sets which keys are accepted. Default: [`KeySyntax::new()`]: quoted or bare, at most 255 characters.
    #[must_use]
    pub fn key_syntax(self, syntax: KeySyntax) -> Self {
        self.set(|config| config.key_syntax = syntax)
    }

    /// Refuses guarded methods without a key with 400. Default: a request without a key passes through. In axum, a
    /// handler that takes its [`Attempt`](crate::Attempt) refuses them too, unless you set
    /// [`guard_keyless`](Self::guard_keyless).
    ///
    /// The layer does not know which methods a route supports. So in axum, add it to the method instead of the route.
    /// Then the router still responds to other methods with 405:
    ///
    /// ```
    /// # #[cfg(all(feature = "axum", feature = "memory"))] {
    /// use axum::{Router, routing::post};
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).require_key();
    /// let app: Router = Router::new().route("/charges", post(async || "charged").route_layer(layer));
    /// # let _ = app;
    /// # }
    /// ```
    #[must_use]
    pub fn require_key(self) -> Self {
        self.set(|config| config.require_key = true)
    }

    /// Gives each request without a key a random one, so a handler that needs an [`Attempt`](crate::Attempt) or a
    /// transaction can serve it too. Default: off. [`require_key`](Self::require_key) takes precedence.
    ///
    /// **A retry of such a request runs again.** In all other respects it is guarded: it needs the store and a
    /// [scope](Self::scope) if you set one, and the limits apply. Its key begins with `keyless-`. Its response is kept
    /// for at most 5 minutes, and its record never waits to be settled.
    #[must_use]
    pub fn guard_keyless(self) -> Self {
        self.set(|config| config.guard_keyless = true)
    }

    /// Sets the owner of a key, such as a tenant, an account or a user. If the function returns `None` or an empty
    /// scope, the request is refused with 401. Default: all requests share one scope, and the credentials are part of
    /// the fingerprint.
    ///
    /// Without a scope, no caller gets the response of a caller with other credentials. But if two callers use the same
    /// key, the second one is refused as a mismatch. So is a retry after a token or cookie has changed; see
    /// [`Fingerprinter`]. If your callers may share their keys, return the same scope for every request.
    ///
    /// Use only what your authentication has verified in a layer outside of this one, never what the client merely
    /// claims.
    #[must_use]
    pub fn scope(self, scope: impl Fn(&request::Parts) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.set(|config| config.scope = Some(Function(Arc::new(scope))))
    }

    /// Sets which parts of a request must be equal in a retry. Default: method, path and query, `Content-Type` and
    /// body, and the credentials while no scope is set; see [`Fingerprinter`].
    #[must_use]
    pub fn fingerprint(self, fingerprinter: Fingerprinter) -> Self {
        self.set(|config| config.fingerprint = fingerprinter)
    }

    /// Sets the maximum size of a request body in bytes. A larger request with a key is refused with 413. Default:
    /// 1 MiB (1,048,576).
    ///
    /// Over HTTP/1, the layer first discards up to 8 MiB beyond the limit, for at most 10 s. Otherwise a client that is
    /// still sending would see a reset instead of the response.
    #[must_use]
    pub fn request_limit(self, bytes: usize) -> Self {
        self.set(|config| config.request_limit = bytes)
    }
}

/// How long a key is kept, and what happens after an interrupted run.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use axum::{Router, body::Body, http::Request, routing::post};
/// use tower::ServiceExt;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, OnAbandoned};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .lease(Duration::from_secs(60))
///     .retention(Duration::from_secs(7 * 24 * 60 * 60))
///     .on_abandoned(OnAbandoned::Refuse)
///     .wait(Duration::from_secs(10));
///
/// let charge = post(async || {
///     tokio::task::yield_now().await;
///     "charged"
/// });
/// let app = Router::new().route("/charges", charge).route_layer(layer);
/// let request = || Request::post("/charges").header("Idempotency-Key", "order-7001").body(Body::empty()).unwrap();
/// // The second request arrives while the first one is running, waits for it, and gets its response.
/// let (first, second) = tokio::join!(app.clone().oneshot(request()), app.clone().oneshot(request()));
/// assert_eq!(first?.status(), 200);
/// assert_eq!(second?.headers()["idempotent-replayed"], "true");
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets how long a crash can block a key. Default: 30 s.
    ///
    /// While the handler runs, its lease is renewed each time a third of it has passed. So a slow handler keeps its
    /// key. With a short lease, a process that is paused or starved for longer than the lease risks a second run.
    ///
    /// A lease below 30 s also shortens the default [`response_time`](Self::response_time).
    ///
    /// # Panics
    ///
    /// Panics if the lease is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn lease(mut self, term: Duration) -> Self {
        self.engine_mut().policy.set_lease(term);
        self
    }

    /// Stops work that runs for longer than this, for example because it waits on a dead socket. Default: no limit.
    ///
    /// The future of the work is dropped, the run counts as interrupted, and the caller gets
    /// [`TimedOut`](crate::Rejection::TimedOut). The time includes a streamed response. Tasks that the work has spawned
    /// continue, but can begin no step.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn run_timeout(mut self, longest: Duration) -> Self {
        self.engine_mut().policy.set_run_timeout(longest);
        self
    }

    /// Limits the [steps](crate::Attempt::step) of one key. A further step is refused before it runs. Default: 1000.
    ///
    /// Each step writes all earlier ones again, so twice the steps write four times as much. For long lists, give each
    /// item a key of its own with `Once`.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[must_use]
    #[track_caller]
    pub fn max_steps(mut self, steps: usize) -> Self {
        self.engine_mut().policy.set_max_steps(steps);
        self
    }

    /// Sets how long a response is kept after the end of its run. Replays do not extend this time. Default: 24 h.
    ///
    /// # Panics
    ///
    /// Panics if the retention is below 1 s. [`Duration::MAX`] means forever.
    #[must_use]
    #[track_caller]
    pub fn retention(mut self, retention: Duration) -> Self {
        self.engine_mut().policy.set_retention(retention);
        self
    }

    /// Sets what happens to a key after an interrupted run, whose lease ended without a response. Default:
    /// [`OnAbandoned::Rerun`].
    #[must_use]
    pub fn on_abandoned(mut self, decision: OnAbandoned) -> Self {
        self.engine_mut().policy.abandoned = decision;
        self
    }

    /// Lets a retry wait for the response while the first request is running. After this time it gets 409. Default: no
    /// wait, 409 at once.
    ///
    /// Most clients and proxies do not retry a 409. If the wait is longer than the lease, they get the response even
    /// after a crash. See [when to wait, and what it costs](crate::guide::production#let-retries-wait).
    ///
    /// # Panics
    ///
    /// Panics if the wait is below 1 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn wait(mut self, longest: Duration) -> Self {
        self.engine_mut().policy.set_wait(longest);
        self
    }
}

/// Which responses are stored and replayed.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use axum::{Router, body::Body, http::{HeaderName, Request, StatusCode}, routing::post};
/// use tower::ServiceExt;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, Outcome};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .response_limit(16 * 1024)
///     .outcome(|response| match response.status {
///         // There was nothing to do, so the next try runs.
///         StatusCode::NOT_FOUND => Outcome::NothingDone,
///         // It is not known what the gateway did. The next try runs and sees that it is attempt 2.
///         StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => Outcome::Interrupted,
///         _ => Outcome::of(response),
///     })
///     // Replaces the default, so `Set-Cookie` is replayed.
///     .never_replay([HeaderName::from_static("x-trace")]);
///
/// let login = post(async || ([("set-cookie", "session=1"), ("x-trace", "a7")], "welcome"));
/// let app = Router::new().route("/logins", login).route_layer(layer);
/// let request = || Request::post("/logins").header("Idempotency-Key", "login-1").body(Body::empty()).unwrap();
/// assert!(app.clone().oneshot(request()).await?.headers().contains_key("x-trace"));
/// let replay = app.oneshot(request()).await?;
/// assert_eq!(replay.headers()["set-cookie"], "session=1");
/// assert!(!replay.headers().contains_key("x-trace"));
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the maximum size of a stored response body in bytes. A larger response is streamed to the client in full,
    /// and retries get 409 ([`NotReplayable`](Rejection::NotReplayable)). Default: 1 MiB (1,048,576).
    ///
    /// # Panics
    ///
    /// Panics if the limit is above 1 GiB.
    #[must_use]
    #[track_caller]
    pub fn response_limit(mut self, bytes: usize) -> Self {
        self.engine_mut().policy.set_response_limit(bytes);
        self
    }

    /// Sets how long a response is held back until it is complete, counted from the first pause of its body. After
    /// that it is streamed while it is produced. Default: 30 s, or the [lease](Self::lease) if that is shorter.
    ///
    /// Responses of these kinds are streamed at once: `text/event-stream`, `application/x-ndjson`,
    /// `application/json-seq`, `multipart/x-mixed-replace`, and those with `X-Accel-Buffering: no`. If the handler has
    /// used its [transaction](Self::transactional), they are held back for 250 ms at most. The commit comes before the
    /// first byte, so a response that is not complete by then cannot be replayed.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn response_time(self, longest: Duration) -> Self {
        assert!(!longest.is_zero(), "the response time must be above zero");
        self.set(|config| config.response_time = Some(longest))
    }

    /// Sets how long a streamed response continues after its client has disconnected. Default: 10 min.
    ///
    /// A stream that ends in time is stored. Any other is cut off with the work that it has left, and does not run
    /// again: retries get 409 ([`NotReplayable`](Rejection::NotReplayable)). With [`OnAbandoned::Refuse`] or
    /// [`OnAbandoned::ask`], it counts as interrupted instead. Use a short time for endless streams, or
    /// [`Duration::MAX`] if every stream ends.
    #[must_use]
    pub fn stream_grace_period(self, longest: Duration) -> Self {
        self.set(|config| config.stream_grace_period = longest)
    }

    /// Sets what a response says about its request, which decides what a retry gets. See [`Outcome`]. Default:
    /// [`Outcome::of`]: every response is stored except 307, 308, 425, 429 and 503.
    ///
    /// An [`Outcome`] in the extensions of a response takes precedence.
    ///
    /// For example, axum's `Json<T>` refuses an invalid body with 400, 415 or 422. These responses are stored too, so
    /// the corrected request needs a new key. If no handler responds with 422 after it has changed something, you can
    /// let this status free the key. In [transactional mode](Self::transactional) the handler's writes are rolled
    /// back then, but a call to a gateway is not:
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use http::StatusCode;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore, Outcome};
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).outcome(|response| match response.status {
    ///     StatusCode::UNPROCESSABLE_ENTITY => Outcome::NothingDone,
    ///     _ => Outcome::of(response),
    /// });
    /// # let _ = layer;
    /// # }
    /// ```
    #[must_use]
    pub fn outcome(self, function: impl Fn(&response::Parts) -> Outcome + Send + Sync + 'static) -> Self {
        self.set(|config| config.outcome = Some(Function(Arc::new(function))))
    }

    /// Sets the response headers that are neither stored nor replayed. Default: `Set-Cookie`.
    ///
    /// A single [`HeaderName`] is added to them. A list (any `IntoIterator<Item = HeaderName>`) replaces them, so
    /// **`Set-Cookie` is replayed unless the list contains it**.
    ///
    /// `Date` and the connection-specific headers of RFC 9110 section 7.6.1 are never replayed, whatever this list
    /// contains.
    #[must_use]
    pub fn never_replay<const IS_LIST: bool>(self, names: impl HeaderNames<IS_LIST>) -> Self {
        self.set(|config| names.apply_to(&mut config.not_replayed))
    }
}

/// One header name, or a list of them. Without the parameter, the two implementations would overlap.
#[diagnostic::on_unimplemented(message = "expected a `HeaderName` or a list of them, found `{Self}`")]
pub trait HeaderNames<const IS_LIST: bool> {
    fn apply_to(self, names: &mut Vec<HeaderName>);
}

impl HeaderNames<false> for HeaderName {
    fn apply_to(self, names: &mut Vec<HeaderName>) {
        names.push(self);
    }
}

impl<I: IntoIterator<Item = HeaderName>> HeaderNames<true> for I {
    fn apply_to(self, names: &mut Vec<HeaderName>) {
        *names = self.into_iter().collect();
    }
}

/// What happens if the store fails, or if too many requests run at once.
///
/// ```
/// # #[cfg(all(feature = "axum", feature = "memory", feature = "testing"))]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
///
/// use axum::{Router, body::Body, http::{Request, StatusCode}, routing::post};
/// use tower::ServiceExt;
/// use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, OnOutage, testing::{Fault, Faulty, Operation}};
///
/// for (policy, status) in [(OnOutage::Refuse, StatusCode::SERVICE_UNAVAILABLE), (OnOutage::Proceed, StatusCode::OK)] {
///     let store = Faulty::new(MemoryStore::new());
///     store.fail_all(Operation::Claim, Fault::BeforeEffect);
///
///     let layer = IdempotencyLayer::new(store).on_outage(policy).store_timeout(Duration::from_secs(2)).max_runs(200);
///     let like = post(async |attempt: Attempt| assert!(!attempt.is_protected()));
///     let app = Router::new().route("/likes", like).route_layer(layer);
///     let request = Request::post("/likes").header("Idempotency-Key", "like-1").body(Body::empty())?;
///     assert_eq!(app.oneshot(request).await?.status(), status);
/// }
/// # Ok(())
/// # }
/// # #[cfg(not(all(feature = "axum", feature = "memory", feature = "testing")))]
/// # fn main() {}
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets what happens to a request if the store is unavailable. Default: [`OnOutage::Refuse`].
    #[must_use]
    pub fn on_outage(mut self, decision: OnOutage) -> Self {
        self.engine_mut().policy.outage = decision;
        self
    }

    /// Sets the time limit for a single store call. Default: 5 s. A call that writes a response has a second more for
    /// each MiB.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn store_timeout(mut self, longest: Duration) -> Self {
        self.engine_mut().policy.set_store_timeout(longest);
        self
    }

    /// Limits how many requests run at the same time, including those whose client has disconnected. Further requests
    /// get 503 and do not run, while retries still get stored responses. Default: no limit.
    ///
    /// A streamed response counts until its client reads more slowly than the response is produced.
    ///
    /// A limit outside of this layer does not cover runs whose client has disconnected, because these continue.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0 or above [`Semaphore::MAX_PERMITS`](tokio::sync::Semaphore::MAX_PERMITS).
    #[must_use]
    #[track_caller]
    pub fn max_runs(mut self, runs: usize) -> Self {
        self.engine_mut().policy.set_max_runs(runs);
        self
    }
}

/// The layer's own responses.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use axum::{Router, body::Body, http::{HeaderValue, Request, StatusCode, header}, routing::post};
/// use serde_json::json;
/// use tower::ServiceExt;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, Profile, Rejection};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new()).profile(Profile::Ietf).rejection_response(|rejection, response| {
///     // Change the status and the headers ...
///     if *rejection == Rejection::Mismatch {
///         *response.status_mut() = StatusCode::CONFLICT;
///     }
///     let documentation = HeaderValue::from_static("<https://shop.example/docs/retries>; rel=\"describedby\"");
///     response.headers_mut().insert(header::LINK, documentation);
///     // ... and replace the body.
///     let problem = json!({
///         "type": format!("https://shop.example/problems/{}", rejection.name()),
///         "title": rejection.title(),
///         "detail": rejection.detail(),
///     });
///     *response.body_mut() = problem.to_string().into();
/// });
///
/// let app = Router::new().route("/charges", post(async || "charged")).route_layer(layer);
/// // This profile requires double quotes around the key.
/// let request = Request::post("/charges").header("Idempotency-Key", "order-7001").body(Body::empty())?;
/// let response = app.oneshot(request).await?;
/// assert_eq!(response.status(), StatusCode::BAD_REQUEST);
/// assert!(response.headers().contains_key(header::LINK));
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets the conventions for keys and for the layer's own responses. Default: [`Profile::Default`].
    #[must_use]
    pub fn profile(self, profile: Profile) -> Self {
        self.set(|config| config.profile = profile)
    }

    /// Changes the layer's own responses. The function gets the reason and the response that would be sent. Default:
    /// problem documents (RFC 9457).
    #[must_use]
    pub fn rejection_response(
        self,
        customize: impl Fn(&Rejection, &mut Response<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        self.set(|config| config.rejection_response = Function(Arc::new(customize)))
    }
}

impl<S: Store, Inner> Layer<Inner> for IdempotencyLayer<S> {
    type Service = Idempotency<Inner>;

    fn layer(&self, inner: Inner) -> Self::Service {
        Idempotency { inner, shared: Arc::clone(&self.shared) }
    }
}

/// Shares the store, the options and the running work with the layer.
impl<S> From<IdempotencyLayer<S>> for Once {
    fn from(layer: IdempotencyLayer<S>) -> Self {
        Self { engine: Arc::clone(&layer.shared.engine) }
    }
}

impl<S> Clone for IdempotencyLayer<S> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), store: PhantomData }
    }
}

impl<S> fmt::Debug for IdempotencyLayer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdempotencyLayer")
            .field("store", &self.shared.engine.store)
            .field("policy", &self.shared.engine.policy)
            .field("config", &self.shared.config)
            .finish_non_exhaustive()
    }
}
