//! What version 0.1.5 adds to the API, except for actix-web.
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

mod attempt {
    use tower_idempotency as api;
    fn retract_step<'it>(it: &'it api::Attempt, name: &str) { <api::Attempt>::retract_step(it, name) }
}

mod idempotency_layer {
    use tower_idempotency as api;
    fn settle_step<'it, S: api::Store, T: serde::ser::Serialize + ?Sized>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId, name: &str, result: &T) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::IdempotencyLayer<S>>::settle_step::<T>(it, id, name, result) }
    fn settle_step_is_send<'it, S: api::Store, T: serde::ser::Serialize + ?Sized>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId, name: &str, result: &T) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> where S: Send + Sync, T: Send + Sync { <api::IdempotencyLayer<S>>::settle_step::<T>(it, id, name, result) }
    fn retract_step<'it, S: api::Store>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId, name: &str) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::IdempotencyLayer<S>>::retract_step(it, id, name) }
    fn retract_step_is_send<'it, S: api::Store>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId, name: &str) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> where S: Send + Sync { <api::IdempotencyLayer<S>>::retract_step(it, id, name) }
    fn resume<'it, S: api::Store>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::IdempotencyLayer<S>>::resume(it, id) }
    fn resume_is_send<'it, S: api::Store>(it: &'it api::IdempotencyLayer<S>, id: &api::store::RecordId) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> where S: Send + Sync { <api::IdempotencyLayer<S>>::resume(it, id) }
}

mod once {
    use tower_idempotency as api;
    fn settle_step<'it, T: serde::ser::Serialize + ?Sized>(it: &'it api::Once, id: &api::store::RecordId, name: &str, result: &T) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::Once>::settle_step::<T>(it, id, name, result) }
    fn settle_step_is_send<'it, T: serde::ser::Serialize + ?Sized>(it: &'it api::Once, id: &api::store::RecordId, name: &str, result: &T) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> where T: Send + Sync { <api::Once>::settle_step::<T>(it, id, name, result) }
    fn retract_step<'it>(it: &'it api::Once, id: &api::store::RecordId, name: &str) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::Once>::retract_step(it, id, name) }
    fn retract_step_is_send<'it>(it: &'it api::Once, id: &api::store::RecordId, name: &str) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> { <api::Once>::retract_step(it, id, name) }
    fn resume<'it>(it: &'it api::Once, id: &api::store::RecordId) -> impl Future<Output = Result<api::Settled, api::store::StoreError>> { <api::Once>::resume(it, id) }
    fn resume_is_send<'it>(it: &'it api::Once, id: &api::store::RecordId) -> impl Send + Future<Output = Result<api::Settled, api::store::StoreError>> { <api::Once>::resume(it, id) }
}

mod in_api_guide {
    use tower_idempotency as api;
    use api::guide::payments;
}
