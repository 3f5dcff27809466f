//! The public items of version 0.1.1.

mod abandoned {
    use crate::prelude::*;
    fn key(it: &Abandoned) -> &IdempotencyKey { Abandoned::key(it) }
    fn scope(it: &Abandoned) -> &Scope { Abandoned::scope(it) }
    fn next_attempt(it: &Abandoned) -> u32 { Abandoned::next_attempt(it) }
    fn auto_traits(it: Abandoned) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Abandoned) -> impl Clone + Debug { it }
}

mod attempt {
    use crate::prelude::*;
    fn key(it: &Attempt) -> &IdempotencyKey { Attempt::key(it) }
    fn scope(it: &Attempt) -> &Scope { Attempt::scope(it) }
    fn number(it: &Attempt) -> u32 { Attempt::number(it) }
    fn transaction<T: Clone + Send + Sync + 'static>(it: &Attempt) -> Result<T, NoTransaction> { Attempt::transaction::<T>(it) }
    fn is_protected(it: &Attempt) -> bool { Attempt::is_protected(it) }
    fn is_rerun(it: &Attempt) -> bool { Attempt::is_rerun(it) }
    fn step<T, E, W, F>(it: &Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> where T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(String) -> F, F: Future<Output = Result<T, E>> { Attempt::step::<T, E, W, F>(it, name, work) }
    fn step_is_send<T, E, W, F>(it: &Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + Send where W: Send, F: Send, T: Send, E: Send, T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(String) -> F, F: Future<Output = Result<T, E>> { Attempt::step::<T, E, W, F>(it, name, work) }
    fn auto_traits(it: Attempt) -> impl Send + Sync + Unpin { it }
    fn is_from_request_parts<State: Sync>(it: Attempt) -> impl axum::extract::FromRequestParts<State> { it }
    fn is_optional_from_request_parts<State: Sync>(it: Attempt) -> impl axum::extract::OptionalFromRequestParts<State, Rejection = std::convert::Infallible> { it }
    fn traits(it: Attempt) -> impl Clone + Debug { it }
}

mod body {
    use crate::prelude::*;
    fn is_send<B: http_body::Body>(it: Body<B>) -> impl Send where B: Send { it }
    fn is_sync<B: http_body::Body>(it: Body<B>) -> impl Sync where B: Sync { it }
    fn is_unpin<B: http_body::Body>(it: Body<B>) -> impl Unpin where B: Unpin { it }
    fn is_body<B: http_body::Body<Data = Bytes, Error: Into<tower::BoxError>>>(it: Body<B>) -> impl http_body::Body<Data = Bytes, Error = Box<dyn Error + Sync + Send>> { it }
    fn is_default<B: http_body::Body<Data = Bytes>>(it: Body<B>) -> impl Default { it }
    fn is_debug<B: http_body::Body>(it: Body<B>) -> impl Debug { it }
}

mod cached_store {
    use crate::prelude::*;
    fn new<S>(store: S) -> CachedStore<S> { <CachedStore<S>>::new(store) }
    fn max_bytes<S>(it: CachedStore<S>, bytes: u64) -> CachedStore<S> { <CachedStore<S>>::max_bytes(it, bytes) }
    fn max_age<S>(it: CachedStore<S>, age: Duration) -> CachedStore<S> { <CachedStore<S>>::max_age(it, age) }
    fn bytes<S>(it: &CachedStore<S>) -> u64 { <CachedStore<S>>::bytes(it) }
    fn is_send<S>(it: CachedStore<S>) -> impl Send where S: Send { it }
    fn is_sync<S>(it: CachedStore<S>) -> impl Sync where S: Sync { it }
    fn is_unpin<S>(it: CachedStore<S>) -> impl Unpin where S: Unpin { it }
    fn is_unwind_safe<S>(it: CachedStore<S>) -> impl UnwindSafe where S: UnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: CachedStore<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
    fn is_clone<S: Clone>(it: CachedStore<S>) -> impl Clone { it }
    fn is_debug<S: Debug>(it: CachedStore<S>) -> impl Debug { it }
    fn is_store<S: Store>(it: CachedStore<S>) -> impl Store { it }
    fn is_inspect<S: store::Inspect>(it: CachedStore<S>) -> impl store::Inspect { it }
    fn is_transactional_store<S: store::TransactionalStore>(it: CachedStore<S>) -> impl store::TransactionalStore { it }
}

mod checked {
    use crate::prelude::*;
    fn fields<E>(it: Checked<E>) { let Checked(field0) = it; let _: E = field0; }
    fn is_send<E>(it: Checked<E>) -> impl Send where E: Send { it }
    fn is_sync<E>(it: Checked<E>) -> impl Sync where E: Sync { it }
    fn is_unpin<E>(it: Checked<E>) -> impl Unpin where E: Unpin { it }
    fn is_unwind_safe<E>(it: Checked<E>) -> impl UnwindSafe where E: UnwindSafe { it }
    fn is_ref_unwind_safe<E>(it: Checked<E>) -> impl RefUnwindSafe where E: RefUnwindSafe { it }
    fn is_debug<E: Debug>(it: Checked<E>) -> impl Debug { it }
    fn is_clone<E: Clone>(it: Checked<E>) -> impl Clone { it }
    fn is_copy<E: Copy>(it: Checked<E>) -> impl Copy { it }
    fn is_partial_eq<E: PartialEq>(it: Checked<E>) -> impl PartialEq { it }
    fn is_eq<E: Eq>(it: Checked<E>) -> impl Eq { it }
    fn is_default<E: Default>(it: Checked<E>) -> impl Default { it }
    fn is_from_request<State: Sync, E: axum::extract::FromRequest<State>>(it: Checked<E>) -> impl axum::extract::FromRequest<State, Rejection = (Outcome, E::Rejection)> { it }
    fn is_from_request_parts<State: Sync, E: axum::extract::FromRequestParts<State>>(it: Checked<E>) -> impl axum::extract::FromRequestParts<State, Rejection = (Outcome, E::Rejection)> { it }
}

mod client_buffer {
    use crate::prelude::*;
    fn is_send<S>(it: client::Buffer<S>) -> impl Send where S: Send { it }
    fn is_sync<S>(it: client::Buffer<S>) -> impl Sync where S: Sync { it }
    fn is_unpin<S>(it: client::Buffer<S>) -> impl Unpin where S: Unpin { it }
    fn is_unwind_safe<S>(it: client::Buffer<S>) -> impl UnwindSafe where S: UnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: client::Buffer<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
    fn is_debug<S: Debug>(it: client::Buffer<S>) -> impl Debug { it }
    fn is_clone<S: Clone>(it: client::Buffer<S>) -> impl Clone { it }
    fn is_service<S, B, R>(it: client::Buffer<S>) -> impl tower::Service<Request<B>, Response = Response<http_body_util::Full<Bytes>>, Error = client::BufferError, Future = std::pin::Pin<Box<dyn Future<Output = Result<Response<http_body_util::Full<Bytes>>, client::BufferError>> + Send>>> where S: tower::Service<Request<B>, Response = Response<R>>, S::Error: Into<tower::BoxError>, S::Future: Send + 'static, R: http_body::Body + Send + 'static, R::Data: Send, R::Error: Into<tower::BoxError> { it }
}

mod client_buffer_error {
    use crate::prelude::*;
    fn is_too_long(it: &client::BufferError) -> bool { client::BufferError::is_too_long(it) }
    fn head(it: &client::BufferError) -> Option<&http::response::Parts> { client::BufferError::head(it) }
    fn auto_traits(it: client::BufferError) -> impl Send + Sync + Unpin { it }
    fn traits(it: client::BufferError) -> impl Debug + Display + Error { it }
}

mod client_buffer_layer {
    use crate::prelude::*;
    fn new() -> client::BufferLayer { client::BufferLayer::new() }
    fn limit(it: client::BufferLayer, bytes: usize) -> client::BufferLayer { client::BufferLayer::limit(it, bytes) }
    fn auto_traits(it: client::BufferLayer) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: client::BufferLayer) -> impl Clone + Copy + Debug + Default { it }
    fn is_layer<S>(it: client::BufferLayer) -> impl tower::Layer<S, Service = client::Buffer<S>> { it }
}

mod client_key {
    use crate::prelude::*;
    fn is_send<S>(it: client::Key<S>) -> impl Send where S: Send { it }
    fn is_sync<S>(it: client::Key<S>) -> impl Sync where S: Sync { it }
    fn is_unpin<S>(it: client::Key<S>) -> impl Unpin where S: Unpin { it }
    fn is_unwind_safe<S>(it: client::Key<S>) -> impl UnwindSafe where S: UnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: client::Key<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
    fn is_debug<S: Debug>(it: client::Key<S>) -> impl Debug { it }
    fn is_clone<S: Clone>(it: client::Key<S>) -> impl Clone { it }
    fn is_service<S, B>(it: client::Key<S>) -> impl tower::Service<Request<B>, Response = S::Response, Error = S::Error, Future = S::Future> where S: tower::Service<Request<B>> { it }
}

mod client_key_layer {
    use crate::prelude::*;
    fn new() -> client::KeyLayer { client::KeyLayer::new() }
    fn header(it: client::KeyLayer, name: http::HeaderName) -> client::KeyLayer { client::KeyLayer::header(it, name) }
    fn quoted(it: client::KeyLayer) -> client::KeyLayer { client::KeyLayer::quoted(it) }
    fn auto_traits(it: client::KeyLayer) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: client::KeyLayer) -> impl Clone + Debug + Default { it }
    fn is_layer<S>(it: client::KeyLayer) -> impl tower::Layer<S, Service = client::Key<S>> { it }
}

mod client_retry_policy {
    use crate::prelude::*;
    fn new() -> client::RetryPolicy { client::RetryPolicy::new() }
    fn header(it: client::RetryPolicy, name: http::HeaderName) -> client::RetryPolicy { client::RetryPolicy::header(it, name) }
    fn max_attempts(it: client::RetryPolicy, attempts: u32) -> client::RetryPolicy { client::RetryPolicy::max_attempts(it, attempts) }
    fn pauses(it: client::RetryPolicy, pauses: std::ops::RangeInclusive<Duration>) -> client::RetryPolicy { client::RetryPolicy::pauses(it, pauses) }
    fn longest_retry_after(it: client::RetryPolicy, longest: Duration) -> client::RetryPolicy { client::RetryPolicy::longest_retry_after(it, longest) }
    fn budget(it: client::RetryPolicy, budget: impl tower::retry::budget::Budget + Send + Sync + 'static) -> client::RetryPolicy { client::RetryPolicy::budget(it, budget) }
    fn auto_traits(it: client::RetryPolicy) -> impl Send + Sync + Unpin { it }
    fn traits(it: client::RetryPolicy) -> impl Clone + Debug + Default { it }
    fn is_policy<B, R, E>(it: client::RetryPolicy) -> impl tower::retry::Policy<Request<B>, Response<R>, E, Future = tokio::time::Sleep> where B: Clone, E: 'static { it }
}

mod damaged_response {
    use crate::prelude::*;
    fn auto_traits(it: DamagedResponse) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: DamagedResponse) -> impl Clone + Copy + Debug + Display + Eq + Error + PartialEq { it }
}

mod encrypted_store {
    use crate::prelude::*;
    fn new<S>(store: S, keys: EncryptionKeys) -> EncryptedStore<S> { <EncryptedStore<S>>::new(store, keys) }
    fn accept_plain<S>(it: EncryptedStore<S>) -> EncryptedStore<S> { <EncryptedStore<S>>::accept_plain(it) }
    fn is_send<S>(it: EncryptedStore<S>) -> impl Send where S: Send { it }
    fn is_sync<S>(it: EncryptedStore<S>) -> impl Sync where S: Sync { it }
    fn is_unpin<S>(it: EncryptedStore<S>) -> impl Unpin where S: Unpin { it }
    fn is_unwind_safe<S>(it: EncryptedStore<S>) -> impl UnwindSafe where S: UnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: EncryptedStore<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
    fn is_debug<S: Debug>(it: EncryptedStore<S>) -> impl Debug { it }
    fn is_clone<S: Clone>(it: EncryptedStore<S>) -> impl Clone { it }
    fn is_store<S: Store>(it: EncryptedStore<S>) -> impl Store { it }
    fn is_inspect<S: store::Inspect>(it: EncryptedStore<S>) -> impl store::Inspect { it }
    fn is_transactional_store<S: store::TransactionalStore>(it: EncryptedStore<S>) -> impl store::TransactionalStore { it }
}

mod encryption_keys {
    use crate::prelude::*;
    fn new(number: u32, key: [u8; 32]) -> EncryptionKeys { EncryptionKeys::new(number, key) }
    fn also_read(it: EncryptionKeys, number: u32, key: [u8; 32]) -> EncryptionKeys { EncryptionKeys::also_read(it, number, key) }
    fn auto_traits(it: EncryptionKeys) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: EncryptionKeys) -> impl Clone + Debug { it }
}

mod fingerprint {
    use crate::prelude::*;
    fn from_bytes(bytes: [u8; 32]) -> Fingerprint { Fingerprint::from_bytes(bytes) }
    fn as_bytes(it: &Fingerprint) -> &[u8; 32] { Fingerprint::as_bytes(it) }
    fn auto_traits(it: Fingerprint) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Fingerprint) -> impl Clone + Copy + Debug + Eq + Hash + PartialEq { it }
}

mod fingerprinter {
    use crate::prelude::*;
    fn new() -> Fingerprinter { Fingerprinter::new() }
    fn custom(function: impl Fn(&http::request::Parts, &Bytes) -> Fingerprint + Send + Sync + 'static) -> Fingerprinter { Fingerprinter::custom(function) }
    fn header(it: Fingerprinter, name: http::HeaderName) -> Fingerprinter { Fingerprinter::header(it, name) }
    fn canonical_json(it: Fingerprinter) -> Fingerprinter { Fingerprinter::canonical_json(it) }
    fn multipart(it: Fingerprinter) -> Fingerprinter { Fingerprinter::multipart(it) }
    fn auto_traits(it: Fingerprinter) -> impl Send + Sync + Unpin { it }
    fn traits(it: Fingerprinter) -> impl Clone + Debug + Default { it }
}

mod idempotency {
    use crate::prelude::*;
    fn is_send<Inner>(it: Idempotency<Inner>) -> impl Send where Inner: Send { it }
    fn is_sync<Inner>(it: Idempotency<Inner>) -> impl Sync where Inner: Sync { it }
    fn is_unpin<Inner>(it: Idempotency<Inner>) -> impl Unpin where Inner: Unpin { it }
    fn is_debug<Inner: Debug>(it: Idempotency<Inner>) -> impl Debug { it }
    fn is_clone<Inner: Clone>(it: Idempotency<Inner>) -> impl Clone { it }
    fn is_service<Inner, B, R>(it: Idempotency<Inner>) -> impl tower::Service<Request<B>, Response = Response<Body<R>>, Error = Inner::Error, Future = ResponseFuture<Inner::Future, R, Inner::Error>> where Inner: tower::Service<Request<Body<B>>, Response = Response<R>> + Clone + Send + 'static, Inner::Future: Send, Inner::Error: Send, B: http_body::Body<Data = Bytes> + Send + 'static, B::Error: Into<tower::BoxError>, R: http_body::Body<Data = Bytes> + Send + 'static, R::Error: Into<tower::BoxError> { it }
}

mod idempotency_key {
    use crate::prelude::*;
    const MAX_LENGTH: usize = IdempotencyKey::MAX_LENGTH;
    fn new(text: &str) -> Result<IdempotencyKey, KeyError> { IdempotencyKey::new(text) }
    fn parse<'a>(lines: impl IntoIterator<Item = &'a http::HeaderValue>, profile: Profile) -> Result<IdempotencyKey, KeyError> { IdempotencyKey::parse(lines, profile) }
    fn as_str(it: &IdempotencyKey) -> &str { IdempotencyKey::as_str(it) }
    fn auto_traits(it: IdempotencyKey) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: IdempotencyKey) -> impl Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd { it }
}

mod idempotency_layer {
    use crate::prelude::*;
    fn new<S: Store>(store: S) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::new(store) }
    fn transactional<S: Store>(store: S) -> IdempotencyLayer<S> where S: store::TransactionalStore { <IdempotencyLayer<S>>::transactional(store) }
    fn methods<S>(it: IdempotencyLayer<S>, methods: impl IntoIterator<Item = http::Method>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::methods(it, methods) }
    fn key_headers<S>(it: IdempotencyLayer<S>, names: impl IntoIterator<Item = http::HeaderName>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::key_headers(it, names) }
    fn require_key<S>(it: IdempotencyLayer<S>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::require_key(it) }
    fn scope<S>(it: IdempotencyLayer<S>, scope: impl Fn(&http::request::Parts) -> Option<Scope> + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::scope(it, scope) }
    fn fingerprint<S>(it: IdempotencyLayer<S>, fingerprinter: Fingerprinter) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::fingerprint(it, fingerprinter) }
    fn request_limit<S>(it: IdempotencyLayer<S>, bytes: usize) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::request_limit(it, bytes) }
    fn lease<S>(it: IdempotencyLayer<S>, term: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::lease(it, term) }
    fn retention<S>(it: IdempotencyLayer<S>, retention: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::retention(it, retention) }
    fn on_abandoned<S>(it: IdempotencyLayer<S>, decision: OnAbandoned) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::on_abandoned(it, decision) }
    fn wait<S>(it: IdempotencyLayer<S>, longest: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::wait(it, longest) }
    fn response_limit<S>(it: IdempotencyLayer<S>, bytes: usize) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::response_limit(it, bytes) }
    fn outcome<S>(it: IdempotencyLayer<S>, function: impl Fn(&http::response::Parts) -> Outcome + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::outcome(it, function) }
    fn never_replay<S>(it: IdempotencyLayer<S>, names: impl IntoIterator<Item = http::HeaderName>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::never_replay(it, names) }
    fn on_outage<S>(it: IdempotencyLayer<S>, decision: OnOutage) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::on_outage(it, decision) }
    fn store_timeout<S>(it: IdempotencyLayer<S>, longest: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::store_timeout(it, longest) }
    fn max_runs<S>(it: IdempotencyLayer<S>, runs: usize) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::max_runs(it, runs) }
    fn profile<S>(it: IdempotencyLayer<S>, profile: Profile) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::profile(it, profile) }
    fn rejection_response<S>(it: IdempotencyLayer<S>, customize: impl Fn(&Rejection, &mut Response<Bytes>) + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::rejection_response(it, customize) }
    fn drain<S: Store>(it: &IdempotencyLayer<S>, deadline: Duration) -> impl Future<Output = usize> + Send + 'static { <IdempotencyLayer<S>>::drain(it, deadline) }
    fn settle<S: Store>(it: &IdempotencyLayer<S>, id: &store::RecordId, response: &Response<Bytes>) -> impl Future<Output = Result<Settled, store::StoreError>> + Send { <IdempotencyLayer<S>>::settle(it, id, response) }
    fn release<S: Store>(it: &IdempotencyLayer<S>, id: &store::RecordId) -> impl Future<Output = Result<Settled, store::StoreError>> + Send { <IdempotencyLayer<S>>::release(it, id) }
    fn auto_traits<S>(it: IdempotencyLayer<S>) -> impl Send + Sync + Unpin { it }
    fn is_layer<S: Store, Inner>(it: IdempotencyLayer<S>) -> impl tower::Layer<Inner, Service = Idempotency<Inner>> { it }
    fn traits<S>(it: IdempotencyLayer<S>) -> impl Clone + Debug + utoipa::Modify { it }
    fn is_from<S>(it: Once) -> impl From<IdempotencyLayer<S>> { it }
}

mod invalid_identifier {
    use crate::prelude::*;
    fn auto_traits(it: InvalidIdentifier) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: InvalidIdentifier) -> impl Clone + Debug + Display + Eq + Error + PartialEq { it }
}

mod isolation {
    use crate::prelude::*;
    fn variants(it: Isolation) {
        match it {
            Isolation::ReadCommitted => {}
            Isolation::RepeatableRead => {}
            Isolation::Serializable => {}
        }
    }
    fn auto_traits(it: Isolation) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Isolation) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod key_error {
    use crate::prelude::*;
    fn variants(it: KeyError) {
        match it {
            KeyError::Repeated => {}
            KeyError::Empty => {}
            KeyError::Blank => {}
            KeyError::TooLong => {}
            KeyError::NotAscii => {}
            KeyError::ControlCharacter => {}
            KeyError::List => {}
            KeyError::NeedsQuotes => {}
            KeyError::NotQuoted => {}
            KeyError::Unterminated => {}
            KeyError::BadEscape => {}
            KeyError::TrailingText => {}
            _ => {}
        }
    }
    fn auto_traits(it: KeyError) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: KeyError) -> impl Clone + Copy + Debug + Display + Eq + Error + PartialEq { it }
}

mod memory_store {
    use crate::prelude::*;
    const RECORD_OVERHEAD: usize = MemoryStore::RECORD_OVERHEAD;
    fn new() -> MemoryStore { MemoryStore::new() }
    fn max_records(it: MemoryStore, records: usize) -> MemoryStore { MemoryStore::max_records(it, records) }
    fn max_bytes(it: MemoryStore, bytes: usize) -> MemoryStore { MemoryStore::max_bytes(it, bytes) }
    fn len(it: &MemoryStore) -> usize { MemoryStore::len(it) }
    fn is_empty(it: &MemoryStore) -> bool { MemoryStore::is_empty(it) }
    fn bytes(it: &MemoryStore) -> usize { MemoryStore::bytes(it) }
    fn auto_traits(it: MemoryStore) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: MemoryStore) -> impl Debug + Default + Store + store::Inspect { it }
}

mod my_sql_store {
    use crate::prelude::*;
    fn new(pool: sqlx::MySqlPool) -> MySqlStore { MySqlStore::new(pool) }
    fn table(it: MySqlStore, name: &str) -> Result<MySqlStore, InvalidIdentifier> { MySqlStore::table(it, name) }
    fn schema(it: MySqlStore, name: &str) -> Result<MySqlStore, InvalidIdentifier> { MySqlStore::schema(it, name) }
    fn statement_time(it: MySqlStore, longest: Duration) -> MySqlStore { MySqlStore::statement_time(it, longest) }
    fn isolation(it: MySqlStore, level: Isolation) -> MySqlStore { MySqlStore::isolation(it, level) }
    fn migrate(it: &MySqlStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { MySqlStore::migrate(it) }
    fn ddl(it: &MySqlStore) -> String { MySqlStore::ddl(it) }
    fn check(it: &MySqlStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { MySqlStore::check(it) }
    fn auto_traits(it: MySqlStore) -> impl Send + Sync + Unpin { it }
    fn traits(it: MySqlStore) -> impl Clone + Debug + Store + store::Inspect + store::TransactionalStore { it }
}

mod my_sql_transaction {
    use crate::prelude::*;
    fn alias(it: MySqlTransaction) -> SqlTransaction<sqlx::MySql> { it }
}

mod no_transaction {
    use crate::prelude::*;
    fn fields(it: NoTransaction) { let NoTransaction = it; }
    fn auto_traits(it: NoTransaction) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: NoTransaction) -> impl Clone + Copy + Debug + Display + Eq + Error + PartialEq + axum::response::IntoResponse { it }
}

mod on_abandoned {
    use crate::prelude::*;
    fn variants(it: OnAbandoned) {
        match it {
            OnAbandoned::Rerun => {}
            OnAbandoned::Refuse => {}
            OnAbandoned::Ask(_) => {}
            _ => {}
        }
    }
    fn ask<F, Fut>(callback: F) -> OnAbandoned where F: Fn(Abandoned) -> Fut + Send + Sync + 'static, Fut: Future<Output = Verdict> + Send + 'static { OnAbandoned::ask::<F, Fut>(callback) }
    fn auto_traits(it: OnAbandoned) -> impl Send + Sync + Unpin { it }
    fn traits(it: OnAbandoned) -> impl Clone + Debug + Default { it }
}

mod on_outage {
    use crate::prelude::*;
    fn variants(it: OnOutage) {
        match it {
            OnOutage::Refuse => {}
            OnOutage::Proceed => {}
            _ => {}
        }
    }
    fn auto_traits(it: OnOutage) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: OnOutage) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod once {
    use crate::prelude::*;
    fn new(store: impl Store) -> Once { Once::new(store) }
    fn transactional(store: impl store::TransactionalStore) -> Once { Once::transactional(store) }
    fn key(it: &Once, scope: impl Into<Scope>, key: impl AsRef<str>) -> OnceKey { Once::key(it, scope, key) }
    fn drain(it: &Once, deadline: Duration) -> impl Future<Output = usize> + Send + 'static { Once::drain(it, deadline) }
    fn auto_traits(it: Once) -> impl Send + Sync + Unpin { it }
    fn traits(it: Once) -> impl Clone + Debug { it }
}

mod once_error {
    use crate::prelude::*;
    fn variants<E>(it: OnceError<E>) {
        match it {
            OnceError::Failed(field0) => { let _: E = field0; }
            OnceError::Refused(field0) => { let _: Rejection = field0; }
            OnceError::Unreadable { json, error } => { let _: Bytes = json; let _: serde_json::error::Error = error; }
        }
    }
    fn is_send<E>(it: OnceError<E>) -> impl Send where E: Send { it }
    fn is_sync<E>(it: OnceError<E>) -> impl Sync where E: Sync { it }
    fn is_unpin<E>(it: OnceError<E>) -> impl Unpin where E: Unpin { it }
    fn is_debug<E: Debug>(it: OnceError<E>) -> impl Debug { it }
    fn is_display<E: Display>(it: OnceError<E>) -> impl Display { it }
    fn is_error<E: Debug + Display>(it: OnceError<E>) -> impl Error { it }
}

mod once_future {
    use crate::prelude::*;
    fn nothing_done_if<T, E>(it: OnceFuture<T, E>, test: impl Fn(&E) -> bool + Send + Sync + 'static) -> OnceFuture<T, E> { <OnceFuture<T, E>>::nothing_done_if(it, test) }
    fn auto_traits<T: 'static, E: 'static>(it: OnceFuture<T, E>) -> impl Send + Unpin { it }
    fn is_future<T, E>(it: OnceFuture<T, E>) -> impl Future<Output = Result<Ran<T>, OnceError<E>>> { it }
    fn is_debug<T, E>(it: OnceFuture<T, E>) -> impl Debug { it }
}

mod once_key {
    use crate::prelude::*;
    fn input(it: OnceKey, input: impl AsRef<[u8]>) -> OnceKey { OnceKey::input(it, input) }
    fn run<T, E, W, F>(it: OnceKey, work: W) -> OnceFuture<T, E> where T: serde::ser::Serialize + serde::de::DeserializeOwned + Send + 'static, E: Send + 'static, W: FnOnce(Attempt) -> F + Send + 'static, F: Future<Output = Result<T, E>> + Send + 'static { OnceKey::run::<T, E, W, F>(it, work) }
    fn auto_traits(it: OnceKey) -> impl Send + Sync + Unpin { it }
    fn traits(it: OnceKey) -> impl Clone + Debug { it }
}

mod outcome {
    use crate::prelude::*;
    fn variants(it: Outcome) {
        match it {
            Outcome::Done => {}
            Outcome::NothingDone => {}
            Outcome::Interrupted => {}
        }
    }
    fn of(response: &http::response::Parts) -> Outcome { Outcome::of(response) }
    fn auto_traits(it: Outcome) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn is_into_response_parts(it: Outcome) -> impl axum::response::IntoResponseParts<Error = std::convert::Infallible> { it }
    fn traits(it: Outcome) -> impl Clone + Copy + Debug + Eq + PartialEq + axum::response::IntoResponse { it }
}

mod paths {
    use tower_idempotency::client as _;
    use tower_idempotency::guide as _;
    use tower_idempotency::guide::clients as _;
    use tower_idempotency::guide::comparison as _;
    use tower_idempotency::guide::costs as _;
    use tower_idempotency::guide::gateways as _;
    use tower_idempotency::guide::guarantees as _;
    use tower_idempotency::guide::layers as _;
    use tower_idempotency::guide::migrating as _;
    use tower_idempotency::guide::observability as _;
    use tower_idempotency::guide::production as _;
    use tower_idempotency::guide::questions as _;
    use tower_idempotency::guide::recipes as _;
    use tower_idempotency::guide::stores as _;
    use tower_idempotency::guide::tenants as _;
    use tower_idempotency::guide::tested as _;
    use tower_idempotency::guide::transactions as _;
    use tower_idempotency::guide::work as _;
    use tower_idempotency::inspect_tests as _;
    use tower_idempotency::store as _;
    use tower_idempotency::store_tests as _;
    use tower_idempotency::testing as _;
    use tower_idempotency::testing::crash as _;
    use tower_idempotency::transaction_tests as _;
    use tower_idempotency::store::Store as _;
}

mod postgres_store {
    use crate::prelude::*;
    fn new(pool: sqlx::PgPool) -> PostgresStore { PostgresStore::new(pool) }
    fn table(it: PostgresStore, name: &str) -> Result<PostgresStore, InvalidIdentifier> { PostgresStore::table(it, name) }
    fn schema(it: PostgresStore, name: &str) -> Result<PostgresStore, InvalidIdentifier> { PostgresStore::schema(it, name) }
    fn without_prepared_statements(it: PostgresStore) -> PostgresStore { PostgresStore::without_prepared_statements(it) }
    fn statement_time(it: PostgresStore, longest: Duration) -> PostgresStore { PostgresStore::statement_time(it, longest) }
    fn purge_time(it: PostgresStore, longest: Duration) -> PostgresStore { PostgresStore::purge_time(it, longest) }
    fn isolation(it: PostgresStore, level: Isolation) -> PostgresStore { PostgresStore::isolation(it, level) }
    fn migrate(it: &PostgresStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { PostgresStore::migrate(it) }
    fn ddl(it: &PostgresStore) -> String { PostgresStore::ddl(it) }
    fn check(it: &PostgresStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { PostgresStore::check(it) }
    fn auto_traits(it: PostgresStore) -> impl Send + Sync + Unpin { it }
    fn traits(it: PostgresStore) -> impl Clone + Debug + Store + store::Inspect + store::TransactionalStore { it }
}

mod postgres_transaction {
    use crate::prelude::*;
    fn alias(it: PostgresTransaction) -> SqlTransaction<sqlx::Postgres> { it }
}

mod profile {
    use crate::prelude::*;
    fn variants(it: Profile) {
        match it {
            Profile::Default => {}
            Profile::Ietf => {}
            Profile::Stripe => {}
        }
    }
    fn auto_traits(it: Profile) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Profile) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod purge {
    use crate::prelude::*;
    fn new(store: impl Store) -> Purge { Purge::new(store) }
    fn batch(it: Purge, records: usize) -> Purge { Purge::batch(it, records) }
    fn every(it: Purge, pause: Duration) -> Purge { Purge::every(it, pause) }
    fn between(it: Purge, start: Duration, end: Duration) -> Purge { Purge::between(it, start, end) }
    fn run(it: &Purge) -> impl Future<Output = Result<usize, store::StoreError>> + Send { Purge::run(it) }
    fn run_with(it: &Purge, progress: impl FnMut(usize)) -> impl Future<Output = Result<usize, store::StoreError>> { Purge::run_with(it, progress) }
    fn run_with_is_send(it: &Purge, progress: impl FnMut(usize) + Send) -> impl Future<Output = Result<usize, store::StoreError>> + Send { Purge::run_with(it, progress) }
    fn spawn(it: Purge) -> PurgeHandle { Purge::spawn(it) }
    fn auto_traits(it: Purge) -> impl Send + Sync + Unpin { it }
    fn traits(it: Purge) -> impl Clone + Debug { it }
}

mod purge_handle {
    use crate::prelude::*;
    fn status(it: &PurgeHandle) -> PurgeStatus { PurgeHandle::status(it) }
    fn stop(it: PurgeHandle) -> impl Future<Output = PurgeStatus> + Send { PurgeHandle::stop(it) }
    fn auto_traits(it: PurgeHandle) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn is_debug(it: PurgeHandle) -> impl Debug { it }
}

mod purge_status {
    use crate::prelude::*;
    fn fields(it: PurgeStatus) { let PurgeStatus { removed, last_error, .. } = it; let _: u64 = removed; let _: Option<Arc<store::StoreError>> = last_error; }
    fn auto_traits(it: PurgeStatus) -> impl Send + Sync + Unpin { it }
    fn traits(it: PurgeStatus) -> impl Clone + Debug + Default { it }
}

mod ran {
    use crate::prelude::*;
    fn variants<T>(it: Ran<T>) {
        match it {
            Ran::Now(field0) => { let _: T = field0; }
            Ran::Earlier(field0) => { let _: T = field0; }
        }
    }
    fn into_result<T>(it: Ran<T>) -> T { <Ran<T>>::into_result(it) }
    fn is_send<T>(it: Ran<T>) -> impl Send where T: Send { it }
    fn is_sync<T>(it: Ran<T>) -> impl Sync where T: Sync { it }
    fn is_unpin<T>(it: Ran<T>) -> impl Unpin where T: Unpin { it }
    fn is_unwind_safe<T>(it: Ran<T>) -> impl UnwindSafe where T: UnwindSafe { it }
    fn is_ref_unwind_safe<T>(it: Ran<T>) -> impl RefUnwindSafe where T: RefUnwindSafe { it }
    fn is_debug<T: Debug>(it: Ran<T>) -> impl Debug { it }
    fn is_clone<T: Clone>(it: Ran<T>) -> impl Clone { it }
    fn is_copy<T: Copy>(it: Ran<T>) -> impl Copy { it }
    fn is_partial_eq<T: PartialEq>(it: Ran<T>) -> impl PartialEq { it }
    fn is_eq<T: Eq>(it: Ran<T>) -> impl Eq { it }
}

mod redis_connection {
    use crate::prelude::*;
    fn supertraits(it: impl RedisConnection) -> impl redis::aio::ConnectionLike + Clone + Send + Sync + 'static { it }
    fn is_redis_connection<C: redis::aio::ConnectionLike + Clone + Send + Sync + 'static>(it: C) -> impl RedisConnection { it }
}

mod redis_store {
    use crate::prelude::*;
    fn new<C: RedisConnection>(connection: C) -> RedisStore<C> { <RedisStore<C>>::new(connection) }
    fn prefix<C: RedisConnection>(it: RedisStore<C>, prefix: impl Into<Arc<str>>) -> RedisStore<C> { <RedisStore<C>>::prefix(it, prefix) }
    fn wait_for_replicas<C: RedisConnection>(it: RedisStore<C>, replicas: u32, patience: Duration, connection: C) -> RedisStore<C> { <RedisStore<C>>::wait_for_replicas(it, replicas, patience, connection) }
    fn check<C: RedisConnection>(it: &RedisStore<C>) -> impl Future<Output = Result<Vec<RedisWarning>, store::StoreError>> + Send { <RedisStore<C>>::check(it) }
    fn cluster(connection: redis::cluster_async::ClusterConnection) -> RedisStore<redis::cluster_async::ClusterConnection> { <RedisStore<redis::cluster_async::ClusterConnection>>::cluster(connection) }
    fn auto_traits<C: RedisConnection>(it: RedisStore<C>) -> impl Send + Sync { it }
    fn is_unpin<C: RedisConnection>(it: RedisStore<C>) -> impl Unpin where C: Unpin { it }
    fn traits<C: RedisConnection>(it: RedisStore<C>) -> impl Debug + Store + store::Inspect { it }
    fn is_clone<C: Clone + RedisConnection>(it: RedisStore<C>) -> impl Clone { it }
}

mod redis_warning {
    use crate::prelude::*;
    fn variants(it: RedisWarning) {
        match it {
            RedisWarning::MayEvict { policy } => { let _: String = policy; }
            RedisWarning::NotPersistent => {}
            RedisWarning::MissingReplicas { wanted, connected } => { let _: u32 = wanted; let _: u32 = connected; }
            _ => {}
        }
    }
    fn auto_traits(it: RedisWarning) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: RedisWarning) -> impl Clone + Debug + Display + Eq + Ord + PartialEq + PartialOrd { it }
}

mod rejection {
    use crate::prelude::*;
    fn variants(it: Rejection) {
        match it {
            Rejection::KeyMissing => {}
            Rejection::KeyMalformed(field0) => { let _: KeyError = field0; }
            Rejection::UnknownCaller => {}
            Rejection::BodyTooLarge { limit } => { let _: usize = limit; }
            Rejection::BodyIncomplete => {}
            Rejection::Mismatch => {}
            Rejection::InFlight => {}
            Rejection::NotReplayable { status } => { let _: http::StatusCode = status; }
            Rejection::OutcomeUnknown => {}
            Rejection::StoreUnavailable => {}
            Rejection::StoreFull => {}
            Rejection::TooManyRuns => {}
            Rejection::NotCommitted => {}
            Rejection::RecordDamaged => {}
            _ => {}
        }
    }
    fn name(it: &Rejection) -> &'static str { Rejection::name(it) }
    fn title(it: &Rejection) -> &'static str { Rejection::title(it) }
    fn status(it: &Rejection) -> http::StatusCode { Rejection::status(it) }
    fn retry_after(it: &Rejection) -> Option<u64> { Rejection::retry_after(it) }
    fn detail(it: &Rejection) -> std::borrow::Cow<'static, str> { Rejection::detail(it) }
    fn auto_traits(it: Rejection) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Rejection) -> impl Clone + Debug + Display + Eq + Error + PartialEq { it }
}

mod response_future {
    use crate::prelude::*;
    fn is_send<F, R, E>(it: ResponseFuture<F, R, E>) -> impl Send where R: http_body::Body + 'static, E: 'static, F: Send { it }
    fn is_unpin<F, R, E>(it: ResponseFuture<F, R, E>) -> impl Unpin where R: http_body::Body + 'static, E: 'static, F: Unpin, R: Unpin, E: Unpin { it }
    fn is_future<F, R, E>(it: ResponseFuture<F, R, E>) -> impl Future<Output = Result<Response<Body<R>>, E>> where F: Future<Output = Result<Response<R>, E>>, R: http_body::Body<Data = Bytes> + 'static, E: 'static { it }
    fn is_debug<F, R: http_body::Body + 'static, E: 'static>(it: ResponseFuture<F, R, E>) -> impl Debug { it }
}

mod run_to_end {
    use crate::prelude::*;
    fn is_send<Inner>(it: RunToEnd<Inner>) -> impl Send where Inner: Send { it }
    fn is_sync<Inner>(it: RunToEnd<Inner>) -> impl Sync where Inner: Sync { it }
    fn is_unpin<Inner>(it: RunToEnd<Inner>) -> impl Unpin where Inner: Unpin { it }
    fn is_unwind_safe<Inner>(it: RunToEnd<Inner>) -> impl UnwindSafe where Inner: UnwindSafe { it }
    fn is_ref_unwind_safe<Inner>(it: RunToEnd<Inner>) -> impl RefUnwindSafe where Inner: RefUnwindSafe { it }
    fn is_debug<Inner: Debug>(it: RunToEnd<Inner>) -> impl Debug { it }
    fn is_clone<Inner: Clone>(it: RunToEnd<Inner>) -> impl Clone { it }
    fn is_service<Inner, B>(it: RunToEnd<Inner>) -> impl tower::Service<Request<B>, Response = Inner::Response, Error = Inner::Error, Future = RunToEndFuture<Result<Inner::Response, Inner::Error>>> where Inner: tower::Service<Request<B>> + 'static, Inner::Future: Send, B: 'static { it }
}

mod run_to_end_future {
    use crate::prelude::*;
    fn auto_traits<T: 'static>(it: RunToEndFuture<T>) -> impl Send + Unpin { it }
    fn is_future<T: 'static>(it: RunToEndFuture<T>) -> impl Future<Output = T> { it }
    fn is_debug<T: 'static>(it: RunToEndFuture<T>) -> impl Debug { it }
}

mod run_to_end_layer {
    use crate::prelude::*;
    fn fields(it: RunToEndLayer) { let RunToEndLayer = it; }
    fn auto_traits(it: RunToEndLayer) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: RunToEndLayer) -> impl Clone + Copy + Debug + Default { it }
    fn is_layer<Inner>(it: RunToEndLayer) -> impl tower::Layer<Inner, Service = RunToEnd<Inner>> { it }
}

mod scope {
    use crate::prelude::*;
    fn new(text: impl AsRef<str> + Into<Arc<str>>) -> Scope { Scope::new(text) }
    fn as_str(it: &Scope) -> &str { Scope::as_str(it) }
    fn is_empty(it: &Scope) -> bool { Scope::is_empty(it) }
    fn auto_traits(it: Scope) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Scope) -> impl Clone + Debug + Eq + Hash + Ord + PartialEq + PartialOrd { it }
    fn is_from<'a>(it: Scope) -> impl From<&'a str> { it }
    fn is_from_2(it: Scope) -> impl From<String> { it }
}

mod settled {
    use crate::prelude::*;
    fn variants(it: Settled) {
        match it {
            Settled::Done => {}
            Settled::Absent => {}
            Settled::InFlight => {}
            Settled::Completed => {}
            _ => {}
        }
    }
    fn auto_traits(it: Settled) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Settled) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
    fn is_from(it: Settled) -> impl From<store::Fenced> { it }
}

mod sql_transaction {
    use crate::prelude::*;
    fn begin<DB: sqlx::Database>(it: &SqlTransaction<DB>) -> impl Future<Output = Result<TransactionGuard<DB>, TransactionError>> + Send { <SqlTransaction<DB>>::begin(it) }
    fn auto_traits<DB: sqlx::Database>(it: SqlTransaction<DB>) -> impl Send + Sync + Unpin { it }
    fn is_from_request_parts<State: Sync, DB: sqlx::Database>(it: SqlTransaction<DB>) -> impl axum::extract::FromRequestParts<State, Rejection = NoTransaction> { it }
    fn is_optional_from_request_parts<State: Sync, DB: sqlx::Database>(it: SqlTransaction<DB>) -> impl axum::extract::OptionalFromRequestParts<State, Rejection = std::convert::Infallible> { it }
    fn traits<DB: sqlx::Database>(it: SqlTransaction<DB>) -> impl Clone + Debug { it }
}

mod sqlite_store {
    use crate::prelude::*;
    fn open(path: impl AsRef<std::path::Path>) -> impl Future<Output = Result<SqliteStore, store::StoreError>> { SqliteStore::open(path) }
    fn open_is_send(path: impl AsRef<std::path::Path> + Send) -> impl Future<Output = Result<SqliteStore, store::StoreError>> + Send { SqliteStore::open(path) }
    fn options(path: impl AsRef<std::path::Path>) -> sqlx::sqlite::SqliteConnectOptions { SqliteStore::options(path) }
    fn new(pool: sqlx::SqlitePool) -> SqliteStore { SqliteStore::new(pool) }
    fn table(it: SqliteStore, name: &str) -> Result<SqliteStore, InvalidIdentifier> { SqliteStore::table(it, name) }
    fn lock_time(it: SqliteStore, longest: Duration) -> SqliteStore { SqliteStore::lock_time(it, longest) }
    fn migrate(it: &SqliteStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { SqliteStore::migrate(it) }
    fn ddl(it: &SqliteStore) -> String { SqliteStore::ddl(it) }
    fn check(it: &SqliteStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { SqliteStore::check(it) }
    fn auto_traits(it: SqliteStore) -> impl Send + Sync + Unpin { it }
    fn traits(it: SqliteStore) -> impl Clone + Debug + Store + store::Inspect + store::TransactionalStore { it }
}

mod sqlite_transaction {
    use crate::prelude::*;
    fn alias(it: SqliteTransaction) -> SqlTransaction<sqlx::Sqlite> { it }
}

mod step_error {
    use crate::prelude::*;
    fn variants<E>(it: StepError<E>) {
        match it {
            StepError::Failed(field0) => { let _: E = field0; }
            StepError::Changed(field0) => { let _: String = field0; }
            StepError::Lost => {}
            StepError::Store(field0) => { let _: store::StoreError = field0; }
            _ => {}
        }
    }
    fn is_send<E>(it: StepError<E>) -> impl Send where E: Send { it }
    fn is_sync<E>(it: StepError<E>) -> impl Sync where E: Sync { it }
    fn is_unpin<E>(it: StepError<E>) -> impl Unpin where E: Unpin { it }
    fn is_into_response<E: axum::response::IntoResponse>(it: StepError<E>) -> impl axum::response::IntoResponse { it }
    fn is_debug<E: Debug>(it: StepError<E>) -> impl Debug { it }
    fn is_display<E: Display>(it: StepError<E>) -> impl Display { it }
    fn is_error<E: Debug + Display>(it: StepError<E>) -> impl Error { it }
}

mod store {
    use crate::prelude::*;
    fn claim<'a, T: Store>(it: &'a T, id: &'a store::RecordId, claim: &'a store::Claim) -> impl Future<Output = Result<store::Claimed, store::StoreError>> + Send { T::claim(it, id, claim) }
    fn renew<'a, T: Store>(it: &'a T, id: &'a store::RecordId, token: store::Token, lease: store::Lease, steps: Option<&'a StoredResponse>) -> impl Future<Output = Result<store::Fenced, store::StoreError>> + Send { T::renew(it, id, token, lease, steps) }
    fn complete<'a, T: Store>(it: &'a T, id: &'a store::RecordId, token: store::Token, response: &'a StoredResponse, retention: Duration) -> impl Future<Output = Result<store::Fenced, store::StoreError>> + Send { T::complete(it, id, token, response, retention) }
    fn release<'a, T: Store>(it: &'a T, id: &'a store::RecordId, token: store::Token) -> impl Future<Output = Result<store::Fenced, store::StoreError>> + Send { T::release(it, id, token) }
    fn lookup<'a, T: Store>(it: &'a T, id: &'a store::RecordId) -> impl Future<Output = Result<Option<store::Record>, store::StoreError>> + Send { T::lookup(it, id) }
    fn purge<T: Store>(it: &T, limit: usize) -> impl Future<Output = Result<usize, store::StoreError>> + Send { T::purge(it, limit) }
    #[async_trait::async_trait]
    impl<T: Store> Store for Wrapper<T> {
        async fn claim(&self, id: &store::RecordId, claim: &store::Claim) -> Result<store::Claimed, store::StoreError> { self.0.claim(id, claim).await }
        async fn renew(&self, id: &store::RecordId, token: store::Token, lease: store::Lease, steps: Option<&StoredResponse>) -> Result<store::Fenced, store::StoreError> { self.0.renew(id, token, lease, steps).await }
        async fn complete(&self, id: &store::RecordId, token: store::Token, response: &StoredResponse, retention: Duration) -> Result<store::Fenced, store::StoreError> { self.0.complete(id, token, response, retention).await }
        async fn release(&self, id: &store::RecordId, token: store::Token) -> Result<store::Fenced, store::StoreError> { self.0.release(id, token).await }
        async fn lookup(&self, id: &store::RecordId) -> Result<Option<store::Record>, store::StoreError> { self.0.lookup(id).await }
        async fn purge(&self, limit: usize) -> Result<usize, store::StoreError> { self.0.purge(limit).await }
    }
    fn supertraits(it: impl Store) -> impl Send + Sync + Debug + 'static { it }
    fn object(_: &dyn Store) {}
    fn is_store<S: Store + ?Sized>(it: Arc<S>) -> impl Store { it }
    fn is_store_2<S: Store + ?Sized>(it: Box<S>) -> impl Store { it }
}

mod store_claim {
    use crate::prelude::*;
    fn fields(it: store::Claim) { let store::Claim { token, fingerprint, lease, replaces, .. } = it; let _: store::Token = token; let _: Fingerprint = fingerprint; let _: store::Lease = lease; let _: Option<store::Token> = replaces; }
    fn new(token: store::Token, fingerprint: Fingerprint, lease: store::Lease) -> store::Claim { store::Claim::new(token, fingerprint, lease) }
    fn replacing(it: store::Claim, previous: store::Token) -> store::Claim { store::Claim::replacing(it, previous) }
    fn auto_traits(it: store::Claim) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Claim) -> impl Clone + Debug { it }
}

mod store_claimed {
    use crate::prelude::*;
    fn variants(it: store::Claimed) {
        match it {
            store::Claimed::Acquired { attempt } => { let _: u32 = attempt; }
            store::Claimed::Existing(field0) => { let _: store::Record = field0; }
        }
    }
    fn auto_traits(it: store::Claimed) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Claimed) -> impl Clone + Debug { it }
}

mod store_committed {
    use crate::prelude::*;
    fn variants(it: store::Committed) {
        match it {
            store::Committed::Applied => {}
            store::Committed::Lost => {}
            store::Committed::Ended => {}
            store::Committed::Untouched => {}
        }
    }
    fn auto_traits(it: store::Committed) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Committed) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod store_cursor {
    use crate::prelude::*;
    fn new(text: impl Into<Arc<str>>) -> store::Cursor { store::Cursor::new(text) }
    fn as_str(it: &store::Cursor) -> &str { store::Cursor::as_str(it) }
    fn auto_traits(it: store::Cursor) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Cursor) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_fenced {
    use crate::prelude::*;
    fn variants(it: store::Fenced) {
        match it {
            store::Fenced::Applied => {}
            store::Fenced::Lost => {}
        }
    }
    fn auto_traits(it: store::Fenced) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Fenced) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod store_filter {
    use crate::prelude::*;
    fn new() -> store::Filter { store::Filter::new() }
    fn scope(it: store::Filter, scope: Scope) -> store::Filter { store::Filter::scope(it, scope) }
    fn in_flight(it: store::Filter) -> store::Filter { store::Filter::in_flight(it) }
    fn abandoned(it: store::Filter) -> store::Filter { store::Filter::abandoned(it) }
    fn completed(it: store::Filter) -> store::Filter { store::Filter::completed(it) }
    fn older_than(it: store::Filter, age: Duration) -> store::Filter { store::Filter::older_than(it, age) }
    fn wanted_scope(it: &store::Filter) -> Option<&Scope> { store::Filter::wanted_scope(it) }
    fn admits(it: &store::Filter, record: &store::Summary) -> bool { store::Filter::admits(it, record) }
    fn auto_traits(it: store::Filter) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Filter) -> impl Clone + Debug + Default { it }
}

mod store_inspect {
    use crate::prelude::*;
    fn list<'a, T: store::Inspect>(it: &'a T, filter: &'a store::Filter, after: Option<&'a store::Cursor>, limit: usize) -> impl Future<Output = Result<store::Page, store::StoreError>> + Send { T::list(it, filter, after, limit) }
    #[async_trait::async_trait]
    impl<T: store::Inspect> store::Inspect for Wrapper<T> {
        async fn list(&self, filter: &store::Filter, after: Option<&store::Cursor>, limit: usize) -> Result<store::Page, store::StoreError> { self.0.list(filter, after, limit).await }
    }
    fn supertraits(it: impl store::Inspect) -> impl Store { it }
    fn object(_: &dyn store::Inspect) {}
    fn is_inspect<S: store::Inspect + ?Sized>(it: Arc<S>) -> impl store::Inspect { it }
    fn is_inspect_2<S: store::Inspect + ?Sized>(it: Box<S>) -> impl store::Inspect { it }
}

mod store_lease {
    use crate::prelude::*;
    fn fields(it: store::Lease) { let store::Lease { term, unsettled } = it; let _: Duration = term; let _: Duration = unsettled; }
    fn auto_traits(it: store::Lease) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Lease) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod store_page {
    use crate::prelude::*;
    fn fields(it: store::Page) { let store::Page { records, expired, unreadable, next, .. } = it; let _: Vec<store::Summary> = records; let _: u64 = expired; let _: u64 = unreadable; let _: Option<store::Cursor> = next; }
    fn add(it: &mut store::Page, filter: &store::Filter, record: Result<Option<store::Summary>, store::StoreError>) -> Result<(), store::StoreError> { store::Page::add(it, filter, record) }
    fn auto_traits(it: store::Page) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Page) -> impl Clone + Debug + Default { it }
}

mod store_phase {
    use crate::prelude::*;
    fn variants(it: store::Phase) {
        match it {
            store::Phase::InFlight { lease_left } => { let _: Duration = lease_left; }
            store::Phase::Abandoned { since } => { let _: Duration = since; }
            store::Phase::Completed { status, bytes } => { let _: http::StatusCode = status; let _: Option<u64> = bytes; }
        }
    }
    fn auto_traits(it: store::Phase) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Phase) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod store_record {
    use crate::prelude::*;
    fn fields(it: store::Record) { let store::Record { token, fingerprint, attempt, state, steps, .. } = it; let _: store::Token = token; let _: Fingerprint = fingerprint; let _: u32 = attempt; let _: store::State = state; let _: Option<StoredResponse> = steps; }
    fn new(token: store::Token, fingerprint: Fingerprint, attempt: u32, state: store::State) -> store::Record { store::Record::new(token, fingerprint, attempt, state) }
    fn with_steps(it: store::Record, steps: Option<StoredResponse>) -> store::Record { store::Record::with_steps(it, steps) }
    fn auto_traits(it: store::Record) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Record) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_record_id {
    use crate::prelude::*;
    fn new(scope: Scope, key: IdempotencyKey) -> store::RecordId { store::RecordId::new(scope, key) }
    fn scope(it: &store::RecordId) -> &Scope { store::RecordId::scope(it) }
    fn key(it: &store::RecordId) -> &IdempotencyKey { store::RecordId::key(it) }
    fn key_hash(it: &store::RecordId) -> String { store::RecordId::key_hash(it) }
    fn auto_traits(it: store::RecordId) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::RecordId) -> impl Clone + Debug + Eq + Hash + PartialEq { it }
}

mod store_state {
    use crate::prelude::*;
    fn variants(it: store::State) {
        match it {
            store::State::InFlight { lease_left } => { let _: Duration = lease_left; }
            store::State::Abandoned { since } => { let _: Duration = since; }
            store::State::Completed(field0) => { let _: StoredResponse = field0; }
        }
    }
    fn auto_traits(it: store::State) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::State) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_stats {
    use crate::prelude::*;
    fn fields(it: store::Stats) { let store::Stats { in_flight, abandoned, completed, expired, unreadable, response_bytes, oldest_in_flight, oldest_abandoned, .. } = it; let _: u64 = in_flight; let _: u64 = abandoned; let _: u64 = completed; let _: u64 = expired; let _: u64 = unreadable; let _: Option<u64> = response_bytes; let _: Option<store::Summary> = oldest_in_flight; let _: Option<store::Summary> = oldest_abandoned; }
    fn of(store: &dyn store::Inspect, filter: &store::Filter) -> impl Future<Output = Result<store::Stats, store::StoreError>> + Send { store::Stats::of(store, filter) }
    fn auto_traits(it: store::Stats) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Stats) -> impl Clone + Debug + Default { it }
}

mod store_store_error {
    use crate::prelude::*;
    fn unavailable(cause: impl Into<Box<dyn Error + Send + Sync>>) -> store::StoreError { store::StoreError::unavailable(cause) }
    fn full() -> store::StoreError { store::StoreError::full() }
    fn rejected(cause: impl Into<Box<dyn Error + Send + Sync>>) -> store::StoreError { store::StoreError::rejected(cause) }
    fn damaged(cause: impl Into<Box<dyn Error + Send + Sync>>) -> store::StoreError { store::StoreError::damaged(cause) }
    fn is_unavailable(it: &store::StoreError) -> bool { store::StoreError::is_unavailable(it) }
    fn is_full(it: &store::StoreError) -> bool { store::StoreError::is_full(it) }
    fn is_rejected(it: &store::StoreError) -> bool { store::StoreError::is_rejected(it) }
    fn is_damaged(it: &store::StoreError) -> bool { store::StoreError::is_damaged(it) }
    fn auto_traits(it: store::StoreError) -> impl Send + Sync + Unpin { it }
    fn traits(it: store::StoreError) -> impl Clone + Debug + Display + Error { it }
}

mod store_store_transaction {
    use crate::prelude::*;
    fn commit<'a, T: store::StoreTransaction>(it: &'a mut T, response: &'a StoredResponse, retention: Duration) -> impl Future<Output = Result<store::Committed, store::StoreError>> + Send { T::commit(it, response, retention) }
    fn rollback<T: store::StoreTransaction>(it: &mut T) -> impl Future<Output = ()> + Send { T::rollback(it) }
    #[async_trait::async_trait]
    impl<T: store::StoreTransaction> store::StoreTransaction for Wrapper<T> {
        async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<store::Committed, store::StoreError> { self.0.commit(response, retention).await }
        async fn rollback(&mut self) { self.0.rollback().await }
    }
    fn supertraits(it: impl store::StoreTransaction) -> impl Send + Sync + Debug + 'static { it }
    fn object(_: &dyn store::StoreTransaction) {}
}

mod store_summary {
    use crate::prelude::*;
    fn fields(it: store::Summary) { let store::Summary { scope, key, attempt, phase, age, expires_in, .. } = it; let _: Option<Scope> = scope; let _: IdempotencyKey = key; let _: u32 = attempt; let _: store::Phase = phase; let _: Option<Duration> = age; let _: Duration = expires_in; }
    fn new(scope: Option<Scope>, key: IdempotencyKey, attempt: u32, phase: store::Phase, expires_in: Duration) -> store::Summary { store::Summary::new(scope, key, attempt, phase, expires_in) }
    fn with_age(it: store::Summary, age: Duration) -> store::Summary { store::Summary::with_age(it, age) }
    fn known_age(it: &store::Summary) -> Option<Duration> { store::Summary::known_age(it) }
    fn auto_traits(it: store::Summary) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Summary) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_token {
    use crate::prelude::*;
    fn random() -> store::Token { store::Token::random() }
    fn as_uuid(it: &store::Token) -> &uuid::Uuid { store::Token::as_uuid(it) }
    fn from_uuid(uuid: uuid::Uuid) -> store::Token { store::Token::from_uuid(uuid) }
    fn auto_traits(it: store::Token) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::Token) -> impl Clone + Copy + Debug + Eq + Hash + PartialEq { it }
}

mod store_transactional_store {
    use crate::prelude::*;
    fn prepare<T: store::TransactionalStore>(it: &T, id: &store::RecordId, token: store::Token, extensions: &mut http::Extensions) -> Box<dyn store::StoreTransaction> { T::prepare(it, id, token, extensions) }
    #[async_trait::async_trait]
    impl<T: store::TransactionalStore> store::TransactionalStore for Wrapper<T> {
        fn prepare(&self, id: &store::RecordId, token: store::Token, extensions: &mut http::Extensions) -> Box<dyn store::StoreTransaction> { self.0.prepare(id, token, extensions) }
    }
    fn supertraits(it: impl store::TransactionalStore) -> impl Store { it }
    fn object(_: &dyn store::TransactionalStore) {}
    fn is_transactional_store<S: store::TransactionalStore + ?Sized>(it: Arc<S>) -> impl store::TransactionalStore { it }
    fn is_transactional_store_2<S: store::TransactionalStore + ?Sized>(it: Box<S>) -> impl store::TransactionalStore { it }
}

mod stored_response {
    use crate::prelude::*;
    fn of(response: &Response<Bytes>) -> StoredResponse { StoredResponse::of(response) }
    fn not_replayable(status: http::StatusCode) -> StoredResponse { StoredResponse::not_replayable(status) }
    fn sealed(status: http::StatusCode, content: &[u8]) -> StoredResponse { StoredResponse::sealed(status, content) }
    fn from_encoded(encoded: impl Into<Bytes>) -> Result<StoredResponse, DamagedResponse> { StoredResponse::from_encoded(encoded) }
    fn as_encoded(it: &StoredResponse) -> &Bytes { StoredResponse::as_encoded(it) }
    fn status(it: &StoredResponse) -> http::StatusCode { StoredResponse::status(it) }
    fn is_replayable(it: &StoredResponse) -> bool { StoredResponse::is_replayable(it) }
    fn is_sealed(it: &StoredResponse) -> bool { StoredResponse::is_sealed(it) }
    fn sealed_content(it: &StoredResponse) -> Option<Bytes> { StoredResponse::sealed_content(it) }
    fn to_response(it: &StoredResponse) -> Option<Response<Bytes>> { StoredResponse::to_response(it) }
    fn auto_traits(it: StoredResponse) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: StoredResponse) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod testing_case {
    use crate::prelude::*;
    fn name(it: &testing::Case) -> &'static str { testing::Case::name(it) }
    fn run(it: &testing::Case, store: &dyn Store) -> impl Future<Output = ()> + Send { testing::Case::run(it, store) }
    fn auto_traits(it: testing::Case) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: testing::Case) -> impl Clone + Copy + Debug { it }
}

mod testing_cases {
    use crate::prelude::*;
    const _: &[testing::Case] = testing::CASES;
}

mod testing_crash_process {
    use crate::prelude::*;
    fn watch<S: Store>(it: &testing::crash::Process, store: S) -> testing::crash::Watched<S> { testing::crash::Process::watch::<S>(it, store) }
    fn auto_traits(it: testing::crash::Process) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: testing::crash::Process) -> impl Clone + Debug + Default { it }
}

mod testing_crash_report {
    use crate::prelude::*;
    fn is_safe(it: &testing::crash::Report) -> bool { testing::crash::Report::is_safe(it) }
    fn auto_traits(it: testing::crash::Report) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: testing::crash::Report) -> impl Debug + Display { it }
}

mod testing_crash_trial {
    use crate::prelude::*;
    fn new<F: Future<Output = bool> + 'static>(send: impl Fn() -> F + 'static, check: impl Fn() + 'static) -> testing::crash::Trial { testing::crash::Trial::new::<F>(send, check) }
    fn is_unpin(it: testing::crash::Trial) -> impl Unpin { it }
    fn is_debug(it: testing::crash::Trial) -> impl Debug { it }
}

mod testing_crash_watched {
    use crate::prelude::*;
    fn auto_traits<S>(it: testing::crash::Watched<S>) -> impl Send + Sync where S: Sync + Send { it }
    fn is_unpin<S>(it: testing::crash::Watched<S>) -> impl Unpin { it }
    fn auto_traits_2<S>(it: testing::crash::Watched<S>) -> impl RefUnwindSafe + UnwindSafe where S: RefUnwindSafe { it }
    fn is_debug<S: Debug>(it: testing::crash::Watched<S>) -> impl Debug { it }
    fn is_store<S: Store>(it: testing::crash::Watched<S>) -> impl Store { it }
    fn is_transactional_store<S: store::TransactionalStore>(it: testing::crash::Watched<S>) -> impl store::TransactionalStore { it }
}

mod testing_fault {
    use crate::prelude::*;
    fn variants(it: testing::Fault) {
        match it {
            testing::Fault::BeforeEffect => {}
            testing::Fault::AfterEffect => {}
            testing::Fault::DelayBefore(field0) => { let _: Duration = field0; }
            testing::Fault::DelayAfter(field0) => { let _: Duration = field0; }
            testing::Fault::HangBefore => {}
            testing::Fault::HangAfter => {}
        }
    }
    fn auto_traits(it: testing::Fault) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: testing::Fault) -> impl Clone + Copy + Debug + Eq + PartialEq { it }
}

mod testing_faulty {
    use crate::prelude::*;
    fn new<S>(inner: S) -> testing::Faulty<S> { <testing::Faulty<S>>::new(inner) }
    fn fail_next<S>(it: &testing::Faulty<S>, operation: testing::Operation, fault: testing::Fault) { <testing::Faulty<S>>::fail_next(it, operation, fault) }
    fn fail_all<S>(it: &testing::Faulty<S>, operation: testing::Operation, fault: testing::Fault) { <testing::Faulty<S>>::fail_all(it, operation, fault) }
    fn heal<S>(it: &testing::Faulty<S>) { <testing::Faulty<S>>::heal(it) }
    fn calls<S>(it: &testing::Faulty<S>, operation: testing::Operation) -> usize { <testing::Faulty<S>>::calls(it, operation) }
    fn inner<S>(it: &testing::Faulty<S>) -> &S { <testing::Faulty<S>>::inner(it) }
    fn is_send<S>(it: testing::Faulty<S>) -> impl Send where S: Send { it }
    fn is_sync<S>(it: testing::Faulty<S>) -> impl Sync where S: Sync { it }
    fn is_unpin<S>(it: testing::Faulty<S>) -> impl Unpin where S: Unpin { it }
    fn is_unwind_safe<S>(it: testing::Faulty<S>) -> impl UnwindSafe where S: UnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: testing::Faulty<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
    fn is_debug<S: Debug>(it: testing::Faulty<S>) -> impl Debug { it }
    fn is_store<S: Store>(it: testing::Faulty<S>) -> impl Store { it }
}

mod testing_functions {
    use crate::prelude::*;
    fn a_claim_that_may_take_over_acquires_an_absent_record_as_attempt_one(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_claim_that_may_take_over_acquires_an_absent_record_as_attempt_one(store) }
    fn a_commit_and_a_takeover_never_both_apply(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_commit_and_a_takeover_never_both_apply(ledger) }
    fn a_commit_makes_the_writes_and_the_completion_durable(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_commit_makes_the_writes_and_the_completion_durable(ledger) }
    fn a_completed_record_cannot_be_released(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completed_record_cannot_be_released(store) }
    fn a_completed_record_cannot_be_taken_over(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completed_record_cannot_be_taken_over(store) }
    fn a_completed_record_ends_with_its_retention(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completed_record_ends_with_its_retention(store) }
    fn a_completed_record_is_reported_to_a_claim(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completed_record_is_reported_to_a_claim(store) }
    fn a_completed_record_outlives_its_lease(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completed_record_outlives_its_lease(store) }
    fn a_completion_and_a_release_never_both_apply(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_completion_and_a_release_never_both_apply(store) }
    fn a_cursor_of_another_store_is_refused(store: &dyn store::Inspect) -> impl Future<Output = ()> + Send { testing::a_cursor_of_another_store_is_refused(store) }
    fn a_dropped_claim_blocks_its_key_for_its_lease_at_most(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_dropped_claim_blocks_its_key_for_its_lease_at_most(store) }
    fn a_dropped_completion_can_be_repeated(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_dropped_completion_can_be_repeated(store) }
    fn a_dropped_transaction_is_rolled_back(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_dropped_transaction_is_rolled_back(ledger) }
    fn a_first_claim_is_acquired_as_attempt_one(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_first_claim_is_acquired_as_attempt_one(store) }
    fn a_holder_that_released_its_key_cannot_commit(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_holder_that_released_its_key_cannot_commit(ledger) }
    fn a_holder_that_was_taken_over_cannot_commit(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_holder_that_was_taken_over_cannot_commit(ledger) }
    fn a_holder_whose_lease_ended_may_commit(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_holder_whose_lease_ended_may_commit(ledger) }
    fn a_lease_is_not_rounded_to_seconds(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_lease_is_not_rounded_to_seconds(store) }
    fn a_lease_of_a_nanosecond_ends(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_lease_of_a_nanosecond_ends(store) }
    fn a_list_has_each_record_once_while_others_write(store: &dyn store::Inspect) -> impl Future<Output = ()> + Send { testing::a_list_has_each_record_once_while_others_write(store) }
    fn a_list_of_one_scope_has_its_records_and_no_others(store: &dyn store::Inspect) -> impl Future<Output = ()> + Send { testing::a_list_of_one_scope_has_its_records_and_no_others(store) }
    fn a_list_tells_what_became_of_each_record(store: &dyn store::Inspect) -> impl Future<Output = ()> + Send { testing::a_list_tells_what_became_of_each_record(store) }
    fn a_lost_holder_cannot_touch_a_completed_record(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_lost_holder_cannot_touch_a_completed_record(store) }
    fn a_lost_holder_cannot_touch_a_record_in_flight(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_lost_holder_cannot_touch_a_record_in_flight(store) }
    fn a_lost_holder_cannot_touch_an_abandoned_record(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_lost_holder_cannot_touch_an_abandoned_record(store) }
    fn a_purge_leaves_every_record_whose_time_is_not_over(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_purge_leaves_every_record_whose_time_is_not_over(store) }
    fn a_purge_removes_at_most_its_limit(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_purge_removes_at_most_its_limit(store) }
    fn a_record_in_flight_cannot_be_taken_over(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_record_in_flight_cannot_be_taken_over(store) }
    fn a_record_nobody_claimed_is_absent(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_record_nobody_claimed_is_absent(store) }
    fn a_released_key_is_claimed_as_new(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_released_key_is_claimed_as_new(store) }
    fn a_released_token_cannot_touch_the_next_record(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_released_token_cannot_touch_the_next_record(store) }
    fn a_repeated_claim_reports_the_record_that_it_made(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_repeated_claim_reports_the_record_that_it_made(store) }
    fn a_repeated_completion_is_applied_and_changes_nothing(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_repeated_completion_is_applied_and_changes_nothing(store) }
    fn a_rollback_undoes_the_writes_and_the_run_can_be_completed_without_them(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_rollback_undoes_the_writes_and_the_run_can_be_completed_without_them(ledger) }
    fn a_second_claim_reports_the_record_and_changes_nothing(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_second_claim_reports_the_record_and_changes_nothing(store) }
    fn a_store_stays_usable_when_its_calls_are_dropped(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_store_stays_usable_when_its_calls_are_dropped(store) }
    fn a_stored_response_is_byte_identical(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_stored_response_is_byte_identical(store) }
    fn a_strangers_token_cannot_touch_a_record(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_strangers_token_cannot_touch_a_record(store) }
    fn a_taken_over_record_is_completed_by_its_new_owner(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_taken_over_record_is_completed_by_its_new_owner(store) }
    fn a_takeover_must_name_the_current_token(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::a_takeover_must_name_the_current_token(store) }
    fn a_transaction_is_over_with_its_run(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_transaction_is_over_with_its_run(ledger) }
    fn a_transaction_that_nobody_used_leaves_the_completion_to_be_written(ledger: &dyn testing::Ledger) -> impl Future<Output = ()> + Send { testing::a_transaction_that_nobody_used_leaves_the_completion_to_be_written(ledger) }
    fn an_abandoned_record_can_be_taken_over(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::an_abandoned_record_can_be_taken_over(store) }
    fn an_abandoned_record_ends_with_its_unsettled_term(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::an_abandoned_record_ends_with_its_unsettled_term(store) }
    fn an_abandoned_record_is_reported_to_a_claim(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::an_abandoned_record_is_reported_to_a_claim(store) }
    fn an_ended_lease_leaves_an_abandoned_record(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::an_ended_lease_leaves_an_abandoned_record(store) }
    fn any_text_is_a_scope(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::any_text_is_a_scope(store) }
    fn completing_an_absent_record_is_lost(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::completing_an_absent_record_is_lost(store) }
    fn counts_tell_how_many_there_are_and_which_is_the_oldest(store: &dyn store::Inspect) -> impl Future<Output = ()> + Send { testing::counts_tell_how_many_there_are_and_which_is_the_oldest(store) }
    fn is_final(status: http::StatusCode) -> bool { testing::crash::is_final(status) }
    fn test(world: impl Fn(&testing::crash::Process) -> testing::crash::Trial) -> testing::crash::Report { testing::crash::test(world) }
    fn durations_too_long_for_a_clock_mean_for_ever(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::durations_too_long_for_a_clock_mean_for_ever(store) }
    fn of_concurrent_claims_exactly_one_is_acquired(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::of_concurrent_claims_exactly_one_is_acquired(store) }
    fn of_concurrent_claims_of_an_expired_record_exactly_one_is_acquired(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::of_concurrent_claims_of_an_expired_record_exactly_one_is_acquired(store) }
    fn of_concurrent_takeovers_exactly_one_is_acquired(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::of_concurrent_takeovers_exactly_one_is_acquired(store) }
    fn reading_a_record_does_not_prolong_it(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::reading_a_record_does_not_prolong_it(store) }
    fn releasing_an_absent_record_is_lost(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::releasing_an_absent_record_is_lost(store) }
    fn renewing_a_completed_record_is_lost(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::renewing_a_completed_record_is_lost(store) }
    fn renewing_an_absent_record_is_lost(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::renewing_an_absent_record_is_lost(store) }
    fn renewing_extends_the_lease(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::renewing_extends_the_lease(store) }
    fn renewing_for_no_time_abandons_the_record_at_once(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::renewing_for_no_time_abandons_the_record_at_once(store) }
    fn renewing_may_shorten_the_lease(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::renewing_may_shorten_the_lease(store) }
    fn scope_and_key_are_never_mixed_up(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::scope_and_key_are_never_mixed_up(store) }
    fn scopes_and_keys_are_compared_byte_exactly(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::scopes_and_keys_are_compared_byte_exactly(store) }
    fn steps_stay_until_newer_ones_replace_them_even_after_a_takeover(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::steps_stay_until_newer_ones_replace_them_even_after_a_takeover(store) }
    fn the_holder_of_an_abandoned_record_may_complete_it(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::the_holder_of_an_abandoned_record_may_complete_it(store) }
    fn the_holder_of_an_abandoned_record_may_release_it(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::the_holder_of_an_abandoned_record_may_release_it(store) }
    fn the_holder_of_an_abandoned_record_may_renew_it(store: &dyn Store) -> impl Future<Output = ()> + Send { testing::the_holder_of_an_abandoned_record_may_renew_it(store) }
}

mod testing_ledger {
    use crate::prelude::*;
    fn store<T: testing::Ledger>(it: &T) -> &dyn store::TransactionalStore { T::store(it) }
    fn write<'a, T: testing::Ledger>(it: &'a T, extensions: &'a http::Extensions, entry: &'a str) -> impl Future<Output = Result<(), store::StoreError>> + Send { T::write(it, extensions, entry) }
    fn has<'a, T: testing::Ledger>(it: &'a T, entry: &'a str) -> impl Future<Output = bool> + Send { T::has(it, entry) }
    #[async_trait::async_trait]
    impl<T: testing::Ledger> testing::Ledger for Wrapper<T> {
        fn store(&self) -> &dyn store::TransactionalStore { self.0.store() }
        async fn write(&self, extensions: &http::Extensions, entry: &str) -> Result<(), store::StoreError> { self.0.write(extensions, entry).await }
        async fn has(&self, entry: &str) -> bool { self.0.has(entry).await }
    }
    fn supertraits(it: impl testing::Ledger) -> impl Send + Sync { it }
    fn object(_: &dyn testing::Ledger) {}
}

mod testing_operation {
    use crate::prelude::*;
    fn variants(it: testing::Operation) {
        match it {
            testing::Operation::Claim => {}
            testing::Operation::Renew => {}
            testing::Operation::Complete => {}
            testing::Operation::Release => {}
            testing::Operation::Lookup => {}
            testing::Operation::Purge => {}
        }
    }
    fn auto_traits(it: testing::Operation) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: testing::Operation) -> impl Clone + Copy + Debug + Eq + Hash + PartialEq { it }
}

mod transaction_error {
    use crate::prelude::*;
    fn is_transient(it: &TransactionError) -> bool { TransactionError::is_transient(it) }
    fn auto_traits(it: TransactionError) -> impl Send + Sync + Unpin { it }
    fn traits(it: TransactionError) -> impl Debug + Display + Error + axum::response::IntoResponse { it }
    fn is_from(it: TransactionError) -> impl From<sqlx::Error> { it }
}

mod transaction_guard {
    use crate::prelude::*;
    fn rollback<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Future<Output = Result<(), TransactionError>> + Send { <TransactionGuard<DB>>::rollback(it) }
    fn commit<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Future<Output = Result<(), TransactionError>> + Send { <TransactionGuard<DB>>::commit(it) }
    fn auto_traits<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Send + Unpin { it }
    fn is_sync<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Sync where DB::Connection: Sync { it }
    fn is_deref<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl std::ops::Deref<Target = DB::Connection> { it }
    fn traits<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Debug + std::ops::DerefMut { it }
}

mod verdict {
    use crate::prelude::*;
    fn variants(it: Verdict) {
        match it {
            Verdict::Rerun => {}
            Verdict::Refuse => {}
            Verdict::Respond(field0) => { let _: Response<Bytes> = field0; }
            _ => {}
        }
    }
    fn auto_traits(it: Verdict) -> impl Send + Sync + Unpin { it }
    fn is_debug(it: Verdict) -> impl Debug { it }
}
