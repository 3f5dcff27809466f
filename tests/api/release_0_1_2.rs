//! The public items that version 0.1.2 adds to those of the earlier ones.

mod attempt {
    use crate::prelude::*;
    fn commit_once<'a, T, E, W, F>(it: &'a Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F> where T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(Receipt<T>) -> F, F: Future<Output = Result<T, E>> { Attempt::commit_once::<T, E, W, F>(it, name, work) }
    fn commit_once_is_send<'a, T, E, W, F>(it: &'a Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + Send + use<'a, T, E, W, F> where W: Send, F: Send, T: Send, E: Send, T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(Receipt<T>) -> F, F: Future<Output = Result<T, E>> { Attempt::commit_once::<T, E, W, F>(it, name, work) }
    fn step<'a, T, E, W, F>(it: &'a Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F> where T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(String) -> F, F: Future<Output = Result<T, E>> { Attempt::step::<T, E, W, F>(it, name, work) }
    fn item<'a, T, E, W, F>(it: &'a Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F> where T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(String) -> F, F: Future<Output = Result<T, E>> { Attempt::item::<T, E, W, F>(it, name, work) }
    fn item_is_send<'a, T, E, W, F>(it: &'a Attempt, name: &str, work: W) -> impl Future<Output = Result<T, StepError<E>>> + Send + use<'a, T, E, W, F> where W: Send, F: Send, T: Send, E: Send, T: serde::ser::Serialize + serde::de::DeserializeOwned, W: FnOnce(String) -> F, F: Future<Output = Result<T, E>> { Attempt::item::<T, E, W, F>(it, name, work) }
    fn skip_step(it: &Attempt, name: &str) { Attempt::skip_step(it, name) }
    fn stable_key(it: &Attempt, name: &str) -> String { Attempt::stable_key(it, name) }
    fn is_from_request_parts<State: Sync>(it: Attempt) -> impl axum::extract::FromRequestParts<State, Rejection = Unguarded> { it }
}

mod body {
    use crate::prelude::*;
    fn is_unwind_safe<B: http_body::Body + UnwindSafe>(it: Body<B>) -> impl UnwindSafe { it }
    fn is_ref_unwind_safe<B: http_body::Body + RefUnwindSafe>(it: Body<B>) -> impl RefUnwindSafe { it }
}

mod detailed_error {
    use crate::prelude::*;
    fn fields<E>(it: DetailedError<E>) { let DetailedError { error, retry_after, attempt, cause, .. } = it; let _: OnceError<E> = error; let _: Option<Duration> = retry_after; let _: Option<u32> = attempt; let _: Option<store::StoreError> = cause; }
    fn is_send<E>(it: DetailedError<E>) -> impl Send where E: Send { it }
    fn is_sync<E>(it: DetailedError<E>) -> impl Sync where E: Sync { it }
    fn is_unpin<E>(it: DetailedError<E>) -> impl Unpin where E: Unpin { it }
    fn is_debug<E: Debug>(it: DetailedError<E>) -> impl Debug { it }
    fn is_display<E: Display>(it: DetailedError<E>) -> impl Display { it }
    fn is_error<E: Debug + Display>(it: DetailedError<E>) -> impl Error { it }
}

mod encrypted_store {
    use crate::prelude::*;
    fn write_plain<S>(it: EncryptedStore<S>) -> EncryptedStore<S> { <EncryptedStore<S>>::write_plain(it) }
}

mod fingerprinter {
    use crate::prelude::*;
    fn semantic(it: Fingerprinter) -> Fingerprinter { Fingerprinter::semantic(it) }
    fn semantic_body(it: Fingerprinter) -> Fingerprinter { Fingerprinter::semantic_body(it) }
}

mod idempotency_key {
    use crate::prelude::*;
    fn from_stored(text: &str) -> Result<IdempotencyKey, KeyError> { IdempotencyKey::from_stored(text) }
}

mod idempotency_layer {
    use crate::prelude::*;
    fn commit_when<S>(it: IdempotencyLayer<S>, predicate: impl Fn(&http::response::Parts) -> bool + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::commit_when(it, predicate) }
    fn status<S: Store>(it: &IdempotencyLayer<S>, id: &store::RecordId) -> impl Future<Output = Result<KeyStatus<Response<Bytes>>, store::StoreError>> + Send { <IdempotencyLayer<S>>::status(it, id) }
    fn guard_keyless<S>(it: IdempotencyLayer<S>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::guard_keyless(it) }
    fn stream_grace_period<S>(it: IdempotencyLayer<S>, longest: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::stream_grace_period(it, longest) }
    fn run_timeout<S>(it: IdempotencyLayer<S>, longest: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::run_timeout(it, longest) }
    fn max_steps<S>(it: IdempotencyLayer<S>, steps: usize) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::max_steps(it, steps) }
    fn key_source<S>(it: IdempotencyLayer<S>, source: KeySource) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::key_source(it, source) }
    fn webhook<S>(it: IdempotencyLayer<S>, scope: impl Into<Scope>, id: KeySource, verify: impl Fn(&http::request::Parts, &Bytes) -> bool + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::webhook(it, scope, id, verify) }
    fn agentic_commerce<S>(it: IdempotencyLayer<S>, caller: impl Fn(&http::request::Parts) -> Option<Scope> + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::agentic_commerce(it, caller) }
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
            KeyError::BadParameters => {}
            KeyError::NotUuid => {}
            KeyError::Conflicting => {}
            KeyError::NotJson => {}
            KeyError::RepeatedMember => {}
            KeyError::WrongType => {}
            KeyError::MissingField => {}
            _ => {}
        }
    }
}

mod key_source {
    use crate::prelude::*;
    fn header(name: http::HeaderName) -> KeySource { KeySource::header(name) }
    fn json(pointer: &str) -> KeySource { KeySource::json(pointer) }
    fn json_fields<'a>(pointers: impl IntoIterator<Item = &'a str>) -> KeySource { KeySource::json_fields(pointers) }
    fn custom(function: impl Fn(&http::request::Parts, &Bytes) -> Result<Option<IdempotencyKey>, Rejection> + Send + Sync + 'static) -> KeySource { KeySource::custom(function) }
    fn auto_traits(it: KeySource) -> impl Send + Sync + Unpin { it }
    fn traits(it: KeySource) -> impl Clone + Debug { it }
}

mod key_status {
    use crate::prelude::*;
    fn variants<T>(it: KeyStatus<T>) {
        match it {
            KeyStatus::Unknown => {}
            KeyStatus::Running => {}
            KeyStatus::Interrupted => {}
            KeyStatus::Completed(field0) => { let _: T = field0; }
            KeyStatus::NotReplayable { status } => { let _: http::StatusCode = status; }
            _ => {}
        }
    }
    fn is_send<T>(it: KeyStatus<T>) -> impl Send where T: Send { it }
    fn is_sync<T>(it: KeyStatus<T>) -> impl Sync where T: Sync { it }
    fn is_unpin<T>(it: KeyStatus<T>) -> impl Unpin where T: Unpin { it }
    fn is_unwind_safe<T>(it: KeyStatus<T>) -> impl UnwindSafe where T: UnwindSafe { it }
    fn is_ref_unwind_safe<T>(it: KeyStatus<T>) -> impl RefUnwindSafe where T: RefUnwindSafe { it }
    fn is_debug<T: Debug>(it: KeyStatus<T>) -> impl Debug { it }
    fn is_clone<T: Clone>(it: KeyStatus<T>) -> impl Clone { it }
    fn is_partial_eq<T: PartialEq>(it: KeyStatus<T>) -> impl PartialEq { it }
    fn is_eq<T: Eq>(it: KeyStatus<T>) -> impl Eq { it }
}

mod managed_redis {
    use crate::prelude::*;
    fn auto_traits(it: ManagedRedis) -> impl Send + Sync + Unpin { it }
    fn traits(it: ManagedRedis) -> impl Clone + Debug + redis::aio::ConnectionLike { it }
}

mod memory_store {
    use crate::prelude::*;
    fn scope_share(it: MemoryStore, fraction: f64) -> MemoryStore { MemoryStore::scope_share(it, fraction) }
}

mod my_sql_store {
    use crate::prelude::*;
    fn migrate_receipts(it: &MySqlStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { MySqlStore::migrate_receipts(it) }
    fn receipts_ddl(it: &MySqlStore) -> String { MySqlStore::receipts_ddl(it) }
    fn connect(url: &str) -> impl Future<Output = Result<MySqlStore, store::StoreError>> + Send { MySqlStore::connect(url) }
    fn own_connections(it: MySqlStore, limit: u32) -> MySqlStore { MySqlStore::own_connections(it, limit) }
}

mod once {
    use crate::prelude::*;
    fn lease(it: Once, term: Duration) -> Once { Once::lease(it, term) }
    fn retention(it: Once, retention: Duration) -> Once { Once::retention(it, retention) }
    fn wait(it: Once, longest: Duration) -> Once { Once::wait(it, longest) }
    fn run_timeout(it: Once, longest: Duration) -> Once { Once::run_timeout(it, longest) }
    fn store_timeout(it: Once, longest: Duration) -> Once { Once::store_timeout(it, longest) }
    fn max_runs(it: Once, runs: usize) -> Once { Once::max_runs(it, runs) }
    fn max_steps(it: Once, steps: usize) -> Once { Once::max_steps(it, steps) }
    fn response_limit(it: Once, bytes: usize) -> Once { Once::response_limit(it, bytes) }
    fn no_wait(it: Once) -> Once { Once::no_wait(it) }
    fn on_abandoned(it: Once, decision: OnAbandoned) -> Once { Once::on_abandoned(it, decision) }
    fn on_outage(it: Once, decision: OnOutage) -> Once { Once::on_outage(it, decision) }
    fn key_from(it: &Once, scope: impl Into<Scope>, key: impl Display) -> OnceKey { Once::key_from(it, scope, key) }
    fn status<T: serde::de::DeserializeOwned>(it: &Once, id: &store::RecordId) -> impl Future<Output = Result<KeyStatus<T>, store::StoreError>> + Send { Once::status::<T>(it, id) }
    fn settle<T: serde::ser::Serialize + ?Sized>(it: &Once, id: &store::RecordId, result: &T) -> impl Future<Output = Result<Settled, store::StoreError>> { Once::settle::<T>(it, id, result) }
    fn settle_is_send<T: Sync + serde::ser::Serialize + ?Sized>(it: &Once, id: &store::RecordId, result: &T) -> impl Future<Output = Result<Settled, store::StoreError>> + Send { Once::settle::<T>(it, id, result) }
    fn release(it: &Once, id: &store::RecordId) -> impl Future<Output = Result<Settled, store::StoreError>> + Send { Once::release(it, id) }
}

mod once_error {
    use crate::prelude::*;
    fn flatten<E>(it: OnceError<E>) -> E where E: From<OnceError<std::convert::Infallible>> { <OnceError<E>>::flatten(it) }
    fn into_boxed<E>(it: OnceError<E>) -> Box<dyn Error + Send + Sync> where E: Into<Box<dyn Error + Send + Sync>> { <OnceError<E>>::into_boxed(it) }
}

mod once_future {
    use crate::prelude::*;
    fn detailed<T, E>(it: OnceFuture<T, E>) -> impl Future<Output = Result<Ran<T>, DetailedError<E>>> + Send { <OnceFuture<T, E>>::detailed(it) }
}

mod once_key {
    use crate::prelude::*;
    fn id(it: &OnceKey) -> Result<store::RecordId, KeyError> { OnceKey::id(it) }
}

mod paths {
    use tower_idempotency::StoreOutage as _;
    use tower_idempotency::guide::actix as _;
    use tower_idempotency::guide::behaviour as _;
    use tower_idempotency::guide::receipts as _;
    use tower_idempotency::guide::senders as _;
    use tower_idempotency::guide::upgrading as _;
}

mod postgres_store {
    use crate::prelude::*;
    fn migrate_receipts(it: &PostgresStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { PostgresStore::migrate_receipts(it) }
    fn receipts_ddl(it: &PostgresStore) -> String { PostgresStore::receipts_ddl(it) }
    fn connect(url: &str) -> impl Future<Output = Result<PostgresStore, store::StoreError>> + Send { PostgresStore::connect(url) }
    fn own_connections(it: PostgresStore, limit: u32) -> PostgresStore { PostgresStore::own_connections(it, limit) }
}

mod receipt {
    use crate::prelude::*;
    fn statement<T: serde::ser::Serialize + serde::de::DeserializeOwned>(it: &Receipt<T>, result: &T) -> store::ReceiptStatement { <Receipt<T>>::statement(it, result) }
    fn auto_traits<T>(it: Receipt<T>) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits<T>(it: Receipt<T>) -> impl Clone + Debug { it }
}

mod redis_store {
    use crate::prelude::*;
    fn connect(address: impl redis::IntoConnectionInfo) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> { <RedisStore<ManagedRedis>>::connect(address) }
    fn connect_is_send(address: &str) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> + Send { <RedisStore<ManagedRedis>>::connect(address) }
    fn connect_cluster(client: redis::cluster::ClusterClient) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> + Send { <RedisStore<ManagedRedis>>::connect_cluster(client) }
    fn connect_sentinel(sentinels: impl IntoIterator<Item: redis::IntoConnectionInfo>, primary: impl redis::IntoConnectionInfo) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> { <RedisStore<ManagedRedis>>::connect_sentinel(sentinels, primary) }
    fn connect_sentinel_is_send(sentinels: Vec<String>, primary: &str) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> + Send { <RedisStore<ManagedRedis>>::connect_sentinel(sentinels, primary) }
    fn connect_with_server<F, E>(open: impl Fn() -> F + Send + Sync + 'static) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> + Send where F: Future<Output = Result<redis::aio::MultiplexedConnection, E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { <RedisStore<ManagedRedis>>::connect_with::<F, redis::aio::MultiplexedConnection, E>(open) }
    fn connect_with_cluster<F, E>(open: impl Fn() -> F + Send + Sync + 'static) -> impl Future<Output = Result<RedisStore<ManagedRedis>, store::StoreError>> + Send where F: Future<Output = Result<redis::cluster_async::ClusterConnection, E>> + Send + 'static, E: Into<Box<dyn Error + Send + Sync>> { <RedisStore<ManagedRedis>>::connect_with::<F, redis::cluster_async::ClusterConnection, E>(open) }
    fn new_connection(it: &RedisStore<ManagedRedis>) -> ManagedRedis { <RedisStore<ManagedRedis>>::new_connection(it) }
    fn is_unwind_safe<C: RedisConnection + UnwindSafe + RefUnwindSafe>(it: RedisStore<C>) -> impl UnwindSafe { it }
    fn is_ref_unwind_safe<C: RedisConnection + RefUnwindSafe>(it: RedisStore<C>) -> impl RefUnwindSafe { it }
}

mod redis_warning {
    use crate::prelude::*;
    fn variants(it: RedisWarning) {
        match it {
            RedisWarning::MayEvict { policy } => { let _: String = policy; }
            RedisWarning::NotPersistent => {}
            RedisWarning::MissingReplicas { wanted, connected } => { let _: u32 = wanted; let _: u32 = connected; }
            RedisWarning::InfoRefused => {}
            RedisWarning::OutOfMemory => {}
            RedisWarning::NeverReconnects => {}
            _ => {}
        }
    }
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
            Rejection::TimedOut => {}
            Rejection::BadSignature => {}
            Rejection::Custom { status, detail } => { let _: http::StatusCode = status; let _: &'static str = detail; }
            _ => {}
        }
    }
}

mod settled {
    use crate::prelude::*;
    fn variants(it: Settled) {
        match it {
            Settled::Done => {}
            Settled::Absent => {}
            Settled::InFlight => {}
            Settled::Completed => {}
            Settled::HasReceipt => {}
            _ => {}
        }
    }
}

mod sqlite_store {
    use crate::prelude::*;
    fn migrate_receipts(it: &SqliteStore) -> impl Future<Output = Result<(), store::StoreError>> + Send { SqliteStore::migrate_receipts(it) }
    fn receipts_ddl(it: &SqliteStore) -> String { SqliteStore::receipts_ddl(it) }
}

mod step_error {
    use crate::prelude::*;
    fn variants<E>(it: StepError<E>) {
        match it {
            StepError::Failed(field0) => { let _: E = field0; }
            StepError::Changed(field0) => { let _: String = field0; }
            StepError::Lost => {}
            StepError::Store(field0) => { let _: store::StoreError = field0; }
            StepError::BadResult(field0) => { let _: String = field0; }
            StepError::TooMany(field0) => { let _: usize = field0; }
            StepError::NoReceipt(field0) => { let _: String = field0; }
            _ => {}
        }
    }
    fn flatten<E>(it: StepError<E>) -> E where E: From<StepError<std::convert::Infallible>> { <StepError<E>>::flatten(it) }
    fn into_boxed<E>(it: StepError<E>) -> Box<dyn Error + Send + Sync> where E: Into<Box<dyn Error + Send + Sync>> { <StepError<E>>::into_boxed(it) }
}

mod store {
    use crate::prelude::*;
    fn keeps_receipts<T: Store>(it: &T) -> impl Future<Output = Result<bool, store::StoreError>> + Send { T::keeps_receipts(it) }
    fn receipt_statement<T: Store>(it: &T, id: &store::RecordId, token: store::Token, name_hash: &str, receipt: &StoredResponse) -> Result<store::ReceiptStatement, store::StoreError> { T::receipt_statement(it, id, token, name_hash, receipt) }
    fn receipts<'a, T: Store>(it: &'a T, id: &'a store::RecordId, token: store::Token) -> impl Future<Output = Result<Option<Vec<StoredResponse>>, store::StoreError>> + Send { T::receipts(it, id, token) }
    #[derive(Debug)]
    struct Required<T>(T);
    #[async_trait::async_trait]
    impl<T: Store> Store for Required<T> {
        async fn claim(&self, id: &store::RecordId, claim: &store::Claim) -> Result<store::Claimed, store::StoreError> { self.0.claim(id, claim).await }
        async fn renew(&self, id: &store::RecordId, token: store::Token, lease: store::Lease, steps: Option<&StoredResponse>) -> Result<store::Fenced, store::StoreError> { self.0.renew(id, token, lease, steps).await }
        async fn complete(&self, id: &store::RecordId, token: store::Token, response: &StoredResponse, retention: Duration) -> Result<store::Fenced, store::StoreError> { self.0.complete(id, token, response, retention).await }
        async fn release(&self, id: &store::RecordId, token: store::Token) -> Result<store::Fenced, store::StoreError> { self.0.release(id, token).await }
        async fn lookup(&self, id: &store::RecordId) -> Result<Option<store::Record>, store::StoreError> { self.0.lookup(id).await }
        async fn purge(&self, limit: usize) -> Result<usize, store::StoreError> { self.0.purge(limit).await }
    }
    #[derive(Debug)]
    struct Whole<T>(T);
    #[async_trait::async_trait]
    impl<T: Store> Store for Whole<T> {
        async fn claim(&self, id: &store::RecordId, claim: &store::Claim) -> Result<store::Claimed, store::StoreError> { self.0.claim(id, claim).await }
        async fn renew(&self, id: &store::RecordId, token: store::Token, lease: store::Lease, steps: Option<&StoredResponse>) -> Result<store::Fenced, store::StoreError> { self.0.renew(id, token, lease, steps).await }
        async fn complete(&self, id: &store::RecordId, token: store::Token, response: &StoredResponse, retention: Duration) -> Result<store::Fenced, store::StoreError> { self.0.complete(id, token, response, retention).await }
        async fn release(&self, id: &store::RecordId, token: store::Token) -> Result<store::Fenced, store::StoreError> { self.0.release(id, token).await }
        async fn lookup(&self, id: &store::RecordId) -> Result<Option<store::Record>, store::StoreError> { self.0.lookup(id).await }
        async fn purge(&self, limit: usize) -> Result<usize, store::StoreError> { self.0.purge(limit).await }
        async fn keeps_receipts(&self) -> Result<bool, store::StoreError> { self.0.keeps_receipts().await }
        fn receipt_statement(&self, id: &store::RecordId, token: store::Token, name_hash: &str, receipt: &StoredResponse) -> Result<store::ReceiptStatement, store::StoreError> { self.0.receipt_statement(id, token, name_hash, receipt) }
        async fn receipts(&self, id: &store::RecordId, token: store::Token) -> Result<Option<Vec<StoredResponse>>, store::StoreError> { self.0.receipts(id, token).await }
    }
}

mod store_new_claim {
    use crate::prelude::*;
    fn alias(it: store::NewClaim) -> store::Claim { it }
}

mod store_receipt_statement {
    use crate::prelude::*;
    fn fields(it: store::ReceiptStatement) { let store::ReceiptStatement { sql, parameter, .. } = it; let _: String = sql; let _: String = parameter; }
    fn new(sql: String, parameter: String) -> store::ReceiptStatement { store::ReceiptStatement::new(sql, parameter) }
    fn auto_traits(it: store::ReceiptStatement) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::ReceiptStatement) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_record {
    use crate::prelude::*;
    fn decode_steps(it: &store::Record) -> Result<Vec<store::StoredStep>, store::StoreError> { store::Record::decode_steps(it) }
}

mod store_store_transaction {
    use crate::prelude::*;
    fn is_untouched<T: store::StoreTransaction>(it: &T) -> bool { T::is_untouched(it) }
    #[derive(Debug)]
    struct Whole<T>(T);
    #[async_trait::async_trait]
    impl<T: store::StoreTransaction> store::StoreTransaction for Whole<T> {
        async fn commit(&mut self, response: &StoredResponse, retention: Duration) -> Result<store::Committed, store::StoreError> { self.0.commit(response, retention).await }
        async fn rollback(&mut self) { self.0.rollback().await }
        fn is_untouched(&self) -> bool { self.0.is_untouched() }
    }
}

mod store_stored_step {
    use crate::prelude::*;
    fn from_receipt(receipt: &StoredResponse) -> Result<store::StoredStep, store::StoreError> { store::StoredStep::from_receipt(receipt) }
    fn name(it: &store::StoredStep) -> &str { store::StoredStep::name(it) }
    fn is_finished(it: &store::StoredStep) -> bool { store::StoredStep::is_finished(it) }
    fn result(it: &store::StoredStep) -> Option<&str> { store::StoredStep::result(it) }
    fn auto_traits(it: store::StoredStep) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::StoredStep) -> impl Clone + Debug + Eq + PartialEq { it }
}

mod store_transaction_monitor {
    use crate::prelude::*;
    fn of(extensions: &mut http::Extensions) -> store::TransactionMonitor { store::TransactionMonitor::of(extensions) }
    fn record_use(it: &store::TransactionMonitor) { store::TransactionMonitor::record_use(it) }
    fn set_failed(it: &store::TransactionMonitor, has_failed: bool) { store::TransactionMonitor::set_failed(it, has_failed) }
    fn auto_traits(it: store::TransactionMonitor) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::TransactionMonitor) -> impl Clone + Debug + Default { it }
}

mod testing_cases {
    use crate::prelude::*;
    const CASES: &[testing::Case] = testing::CASES;
}

mod testing_crash_async_trial {
    use crate::prelude::*;
    fn new<F: Future<Output = bool> + 'static>(send: impl Fn() -> F + Send + 'static, check: impl AsyncFnOnce() + 'static) -> testing::crash::AsyncTrial { testing::crash::AsyncTrial::new::<F>(send, check) }
    fn auto_traits(it: testing::crash::AsyncTrial) -> impl Unpin { it }
    fn traits(it: testing::crash::AsyncTrial) -> impl Debug { it }
}

mod testing_crash_trial {
    use crate::prelude::*;
    fn auto_traits(it: testing::crash::Trial) -> impl Unpin { it }
    fn traits(it: testing::crash::Trial) -> impl Debug { it }
}

mod testing_crash_watched {
    use crate::prelude::*;
    fn auto_traits<S>(it: testing::crash::Watched<S>) -> impl Unpin { it }
    fn is_send<S>(it: testing::crash::Watched<S>) -> impl Send where S: Sync + Send { it }
    fn is_sync<S>(it: testing::crash::Watched<S>) -> impl Sync where S: Sync + Send { it }
    fn is_unwind_safe<S>(it: testing::crash::Watched<S>) -> impl UnwindSafe where S: RefUnwindSafe { it }
    fn is_ref_unwind_safe<S>(it: testing::crash::Watched<S>) -> impl RefUnwindSafe where S: RefUnwindSafe { it }
}

mod testing_functions {
    use crate::prelude::*;
    fn test_async(world: impl AsyncFnMut(testing::crash::Process) -> testing::crash::AsyncTrial) -> impl Future<Output = testing::crash::Report> { testing::crash::test_async(world) }
}

mod unguarded {
    use crate::prelude::*;
    fn variants(it: Unguarded) {
        match it {
            Unguarded::NoKey => {}
            Unguarded::NoLayer => {}
        }
    }
    fn auto_traits(it: Unguarded) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: Unguarded) -> impl Clone + Copy + Debug + Display + Eq + PartialEq + axum::response::IntoResponse { it }
}

mod verdict {
    use crate::prelude::*;
    fn variants(it: Verdict) {
        match it {
            Verdict::Rerun => {}
            Verdict::Refuse => {}
            Verdict::Respond(field0) => { let _: Response<Bytes> = field0; }
            Verdict::Answer(field0) => { let _: Response<Bytes> = field0; }
            _ => {}
        }
    }
}
