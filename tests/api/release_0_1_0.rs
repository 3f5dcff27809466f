//! The public items of version 0.1.0 that differ from those of 0.1.1.
//!
//! Where the two conflict, 0.1.1 stands. `docs/upgrading.md` lists those items, and they are left out here.

mod ask {
    use crate::prelude::*;
    fn auto_traits(it: Ask) -> impl Send + Sync + Unpin { it }
    fn traits(it: Ask) -> impl Clone + Debug { it }
}

mod attempt {
    use crate::prelude::*;
    fn auto_traits(it: Attempt) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
}

mod body {
    use crate::prelude::*;
    fn is_send<B: http_body::Body>(it: Body<B>) -> impl Send where B: Send, B::Error: Send { it }
    fn is_sync<B: http_body::Body>(it: Body<B>) -> impl Sync where B: Sync, B::Error: Sync { it }
    fn is_unwind_safe<B: http_body::Body>(it: Body<B>) -> impl UnwindSafe where B: UnwindSafe, B::Error: UnwindSafe { it }
    fn is_ref_unwind_safe<B: http_body::Body>(it: Body<B>) -> impl RefUnwindSafe where B: RefUnwindSafe, B::Error: RefUnwindSafe { it }
}

mod cut_short {
    use crate::prelude::*;
    fn fields(it: CutShort) { let CutShort = it; }
    fn auto_traits(it: CutShort) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: CutShort) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod idempotency_layer {
    use crate::prelude::*;
    fn header<S>(it: IdempotencyLayer<S>, name: http::HeaderName) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::header(it, name) }
    fn key_syntax<S>(it: IdempotencyLayer<S>, syntax: KeySyntax) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::key_syntax(it, syntax) }
    fn on_abandoned<S>(it: IdempotencyLayer<S>, policy: OnAbandoned) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::on_abandoned(it, policy) }
    fn response_time<S>(it: IdempotencyLayer<S>, longest: Duration) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::response_time(it, longest) }
    fn store_when<S>(it: IdempotencyLayer<S>, predicate: impl Fn(&http::response::Parts) -> bool + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::store_when(it, predicate) }
    fn replay_set_cookie<S>(it: IdempotencyLayer<S>) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::replay_set_cookie(it) }
    fn never_replay<S>(it: IdempotencyLayer<S>, name: http::HeaderName) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::never_replay(it, name) }
    fn transactional<S: store::TransactionalStore>(it: IdempotencyLayer<S>) -> IdempotencyLayer<S> { it.transactional() }
    fn commit_when<S: store::TransactionalStore>(it: IdempotencyLayer<S>, predicate: impl Fn(&http::response::Parts) -> bool + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::commit_when(it, predicate) }
    fn on_outage<S>(it: IdempotencyLayer<S>, policy: StoreOutage) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::on_outage(it, policy) }
    fn retry_after<S>(it: IdempotencyLayer<S>, seconds: u64) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::retry_after(it, seconds) }
    fn challenge<S>(it: IdempotencyLayer<S>, challenge: http::HeaderValue) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::challenge(it, challenge) }
    fn documentation<S>(it: IdempotencyLayer<S>, url: &str) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::documentation(it, url) }
    fn problem_types<S>(it: IdempotencyLayer<S>, base: &str) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::problem_types(it, base) }
    fn answer_with<S>(it: IdempotencyLayer<S>, customize: impl Fn(&Rejection, Response<Bytes>) -> Response<Bytes> + Send + Sync + 'static) -> IdempotencyLayer<S> { <IdempotencyLayer<S>>::answer_with(it, customize) }
    fn settle<S: Store>(it: &IdempotencyLayer<S>, id: &store::RecordId, answer: &Response<Bytes>) -> impl Future<Output = Result<Settled, store::StoreError>> + Send { <IdempotencyLayer<S>>::settle(it, id, answer) }
}

mod key_error {
    use crate::prelude::*;
    fn variants(it: KeyError) {
        match it {
            KeyError::Repeated => {}
            KeyError::Empty => {}
            KeyError::Blank => {}
            KeyError::TooLong { .. } => {}
            KeyError::NotAscii => {}
            KeyError::ControlCharacter => {}
            KeyError::List => {}
            KeyError::NeedsQuotes => {}
            KeyError::NotQuoted => {}
            KeyError::Unterminated => {}
            KeyError::BadEscape => {}
            KeyError::BadParameters => {}
            KeyError::TrailingText => {}
            KeyError::NotUuid => {}
            _ => {}
        }
    }
}

mod key_syntax {
    use crate::prelude::*;
    fn new() -> KeySyntax { KeySyntax::new() }
    fn max_length(it: KeySyntax, max: usize) -> KeySyntax { KeySyntax::max_length(it, max) }
    fn quoted_only(it: KeySyntax) -> KeySyntax { KeySyntax::quoted_only(it) }
    fn uuid_only(it: KeySyntax) -> KeySyntax { KeySyntax::uuid_only(it) }
    fn parse<'a>(it: &KeySyntax, lines: impl IntoIterator<Item = &'a http::HeaderValue>) -> Result<IdempotencyKey, KeyError> { KeySyntax::parse(it, lines) }
    fn auto_traits(it: KeySyntax) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: KeySyntax) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod memory_store {
    use crate::prelude::*;
    fn when_full(it: MemoryStore, policy: WhenFull) -> MemoryStore { MemoryStore::when_full(it, policy) }
}

mod no_transaction {
    use crate::prelude::*;
    fn traits(it: NoTransaction) -> impl Clone + Copy + Debug + Eq + PartialEq + axum::response::IntoResponse { it }
}

mod nothing_executed {
    use crate::prelude::*;
    fn fields(it: NothingExecuted) { let NothingExecuted = it; }
    fn auto_traits(it: NothingExecuted) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: NothingExecuted) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod on_abandoned {
    use crate::prelude::*;
    fn variants(it: OnAbandoned) {
        match it {
            OnAbandoned::Rerun => {}
            OnAbandoned::Refuse => {}
            OnAbandoned::Ask(field0) => { let _: Ask = field0; }
            _ => {}
        }
    }
}

mod my_sql_store {
    use crate::prelude::*;
    fn transaction_pool(it: MySqlStore, pool: sqlx::MySqlPool) -> MySqlStore { MySqlStore::transaction_pool(it, pool) }
}

mod postgres_store {
    use crate::prelude::*;
    fn transaction_pool(it: PostgresStore, pool: sqlx::PgPool) -> PostgresStore { PostgresStore::transaction_pool(it, pool) }
}

mod profile {
    use crate::prelude::*;
    fn traits(it: Profile) -> impl Clone + Copy + Debug + Default + Display + Eq + PartialEq { it }
    fn is_from_str(it: Profile) -> impl std::str::FromStr<Err = UnknownProfile> { it }
}

mod redis_store {
    use crate::prelude::*;
    fn is_unwind_safe<C: RedisConnection>(it: RedisStore<C>) -> impl UnwindSafe where C: UnwindSafe + RefUnwindSafe { it }
    fn is_ref_unwind_safe<C: RedisConnection>(it: RedisStore<C>) -> impl RefUnwindSafe where C: RefUnwindSafe { it }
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
            Rejection::InFlight { .. } => {}
            Rejection::NotReplayable { status } => { let _: http::StatusCode = status; }
            Rejection::OutcomeUnknown => {}
            Rejection::StoreUnavailable { .. } => {}
            Rejection::StoreFull { .. } => {}
            Rejection::TooManyRuns { .. } => {}
            Rejection::NotCommitted { .. } => {}
            Rejection::RecordDamaged => {}
            _ => {}
        }
    }
}

mod response_future {
    use crate::prelude::*;
    fn is_send<F, R, E>(it: ResponseFuture<F, R, E>) -> impl Send where R: http_body::Body + 'static, E: 'static, F: Send, E: Send, R: Send, R::Error: Send { it }
}

mod store_new_claim {
    use crate::prelude::*;
    fn fields(it: store::NewClaim) { let store::NewClaim { token, fingerprint, lease, replaces, .. } = it; let _: store::Token = token; let _: Fingerprint = fingerprint; let _: store::Lease = lease; let _: Option<store::Token> = replaces; }
    fn new(token: store::Token, fingerprint: Fingerprint, lease: store::Lease) -> store::NewClaim { store::NewClaim::new(token, fingerprint, lease) }
    fn replacing(it: store::NewClaim, previous: store::Token) -> store::NewClaim { store::NewClaim::replacing(it, previous) }
    fn auto_traits(it: store::NewClaim) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: store::NewClaim) -> impl Clone + Debug { it }
}

mod store_outage {
    use crate::prelude::*;
    fn variants(it: StoreOutage) {
        match it {
            StoreOutage::Refuse => {}
            StoreOutage::Proceed => {}
            _ => {}
        }
    }
    fn auto_traits(it: StoreOutage) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: StoreOutage) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}

mod store_record {
    use crate::prelude::*;
    fn fields(it: store::Record) { let store::Record { token, fingerprint, attempt, state, .. } = it; let _: store::Token = token; let _: Fingerprint = fingerprint; let _: u32 = attempt; let _: store::State = state; }
}

mod store_store_error {
    use crate::prelude::*;
    fn traits(it: store::StoreError) -> impl Debug + Display + Error { it }
}

mod transaction_guard {
    use crate::prelude::*;
    fn is_send<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Send { it }
    fn is_unpin<DB: sqlx::Database>(it: TransactionGuard<DB>) -> impl Unpin where DB::Connection: Unpin { it }
}

mod unknown_profile {
    use crate::prelude::*;
    fn auto_traits(it: UnknownProfile) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: UnknownProfile) -> impl Clone + Copy + Debug + Display + Eq + Error + PartialEq { it }
}

mod verdict {
    use crate::prelude::*;
    fn variants(it: Verdict) {
        match it {
            Verdict::Rerun => {}
            Verdict::Refuse => {}
            Verdict::Answer(field0) => { let _: Response<Bytes> = field0; }
            _ => {}
        }
    }
}

mod when_full {
    use crate::prelude::*;
    fn variants(it: WhenFull) {
        match it {
            WhenFull::Refuse => {}
            WhenFull::EvictOldestCompleted => {}
            _ => {}
        }
    }
    fn auto_traits(it: WhenFull) -> impl RefUnwindSafe + Send + Sync + Unpin + UnwindSafe { it }
    fn traits(it: WhenFull) -> impl Clone + Copy + Debug + Default + Eq + PartialEq { it }
}
