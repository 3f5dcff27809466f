//! What version 0.1.13 adds to the API, except for actix-web.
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

mod idempotency_layer {
    use tower_idempotency as api;
    fn strict_form<S>(it: api::IdempotencyLayer<S>, field: &str) -> api::IdempotencyLayer<S> { <api::IdempotencyLayer<S>>::strict_form(it, field) }
}
