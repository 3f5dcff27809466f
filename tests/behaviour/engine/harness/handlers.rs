//! Runs Rust code under the key `k`, as the handler of a resumable layer or as the work of `Once`.

use std::sync::Mutex;

use axum::body::Body;
use serde::{Serialize, de::DeserializeOwned};
use tower_idempotency::store::StoredStep;

use super::*;

/// What a handler returns whose own errors are statuses.
pub(crate) type Reply = Result<StatusCode, StepError<StatusCode>>;

pub(crate) const CREATED: Reply = Ok(StatusCode::CREATED);
pub(crate) const FAILED: Reply = Ok(StatusCode::INTERNAL_SERVER_ERROR);

pub(crate) fn resumable<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).resumable().scope(|_| Some("tenant".into()))
}

/// Returns a plain layer that has steps, because it reruns. Its lease is as short as that of `new`.
pub(crate) fn rerunning<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).scope(|_| Some("tenant".into())).on_abandoned(OnAbandoned::Rerun).lease(30 * SECOND)
}

pub(crate) fn in_memory() -> IdempotencyLayer<MemoryStore> {
    resumable(MemoryStore::new())
}

pub(crate) fn status(code: u16) -> StatusCode {
    code.try_into().unwrap()
}

/// Sends the key `k` so many times, and returns the statuses.
pub(crate) async fn send<const N: usize, F>(
    layer: &IdempotencyLayer<impl Store>,
    handler: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
) -> [u16; N]
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    let (app, mut statuses) = (Router::new().route("/", post_boxed(handler)).route_layer(layer.clone()), [0; N]);
    for status in &mut statuses {
        *status = request(&app, "/", Some("k")).await;
    }
    statuses
}

pub(crate) async fn request(app: &Router, path: &str, key: Option<&str>) -> u16 {
    let request = key.into_iter().fold(Request::post(path), |request, key| request.header("idempotency-key", key));
    app.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status().as_u16()
}

/// Runs a step that counts its runs.
pub(crate) async fn step(attempt: &Attempt, name: &str, runs: &Runs) -> Result<usize, StepError<StatusCode>> {
    attempt.step(name, async |_| Ok(runs.count())).await
}

/// Calls a step, or an item if `is_item` is set.
pub(crate) async fn step_or_item(
    attempt: &Attempt,
    is_item: bool,
    name: &str,
    work: impl Future<Output = Result<(), ()>>,
) -> bool {
    if is_item { attempt.item(name, |_| work).await.is_ok() } else { attempt.step(name, |_| work).await.is_ok() }
}

/// Runs a step whose work fails with this status.
pub(crate) async fn failing(attempt: &Attempt, name: &str, code: u16) -> Result<(), StepError<StatusCode>> {
    attempt.step(name, async |_| Err(status(code))).await
}

/// Says what has become of the key `k`.
pub(crate) async fn fate(layer: &IdempotencyLayer<impl Store>) -> &'static str {
    match layer.status(&id("k")).await.unwrap() {
        KeyStatus::Completed(_) => "stored",
        KeyStatus::Interrupted => "interrupted",
        KeyStatus::Unknown => "free",
        other => panic!("{other:?}"),
    }
}

pub(crate) async fn stored_steps(store: &impl Store) -> Vec<StoredStep> {
    store.lookup(&id("k")).await.unwrap().unwrap().decode_steps().unwrap()
}

pub(crate) type Failure = &'static str;
pub(crate) type Stepped<T> = Result<T, StepError<Failure>>;

/// A gateway that records the key of each call, and counts each call as a charge even if its key is repeated.
#[derive(Clone, Default)]
pub(crate) struct CountingGateway(pub(crate) Arc<Mutex<Vec<String>>>);

impl CountingGateway {
    /// Charges, and returns the number of the charge.
    pub(crate) async fn charge(&self, key: String) -> Result<usize, Failure> {
        let mut keys = self.0.lock().unwrap();
        keys.push(key);
        Ok(keys.len())
    }

    pub(crate) fn charges(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

/// Runs work under the key `k`, and returns what became of it.
pub(crate) async fn work<T, F>(
    once: &Once,
    work: impl FnOnce(Attempt) -> F + Send + 'static,
) -> Result<T, OnceError<StepError<Failure>>>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    F: Future<Output = Stepped<T>> + Send + 'static,
{
    once.key("orders", "k").run(work).await.map(Ran::into_result)
}

#[track_caller]
pub(crate) fn why<T: std::fmt::Debug>(result: Result<T, OnceError<StepError<Failure>>>) -> StepError<Failure> {
    match result {
        Err(OnceError::Failed(error)) => error,
        other => panic!("no step failed: {other:?}"),
    }
}
