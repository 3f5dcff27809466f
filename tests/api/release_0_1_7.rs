//! What version 0.1.7 adds to the API, except for actix-web.
//!
//! `scripts/freeze-api` generated this file. Do not change it once that version is released.
//!
//! It leaves out what has a private name in its signature:
//!
//! * Attempt::commit, because of Supported
//! * an impl of Body, because of __Origin
//! * IdempotencyLayer<S>::never_replay, because of HeaderNames
//! * RedisStore<ManagedRedis>::connect_with, because of ServerOrCluster
//! * an impl of ResponseFuture, because of __Origin

#![allow(warnings, clippy::all, reason = "frozen code that is only compiled")]

mod idempotency {
    use tower_idempotency as api;
    fn get_ref<'it, Inner>(it: &'it api::Idempotency<Inner>) -> &'it Inner { <api::Idempotency<Inner>>::get_ref(it) }
    fn get_mut<'it, Inner>(it: &'it mut api::Idempotency<Inner>) -> &'it mut Inner { <api::Idempotency<Inner>>::get_mut(it) }
    fn into_inner<Inner>(it: api::Idempotency<Inner>) -> Inner { <api::Idempotency<Inner>>::into_inner(it) }
}

mod redis_warning {
    use tower_idempotency as api;
    fn variants(it: api::RedisWarning) { match it {
        api::RedisWarning::MayEvict { policy: field_policy } => { let _: String = field_policy; }
        api::RedisWarning::NotPersistent => { }
        api::RedisWarning::MissingReplicas { wanted: field_wanted, connected: field_connected } => { let _: u32 = field_wanted; let _: u32 = field_connected; }
        api::RedisWarning::InfoRefused => { }
        api::RedisWarning::OutOfMemory => { }
        api::RedisWarning::NeverReconnects => { }
        api::RedisWarning::EvictionUnknown => { }
        api::RedisWarning::PersistenceUnknown => { }
        api::RedisWarning::CannotList => { }
        _ => {}
    } }
}
