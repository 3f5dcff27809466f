//! A resumable layer, and a client that sends one key to a handler in Rust.

use axum::body::Body;
use tower_idempotency::store::StoredStep;

use super::*;

/// What a handler returns whose own errors are statuses.
pub(crate) type Reply = Result<StatusCode, StepError<StatusCode>>;

pub(crate) const CREATED: Reply = Ok(StatusCode::CREATED);
pub(crate) const FAILED: Reply = Ok(StatusCode::INTERNAL_SERVER_ERROR);

pub(crate) fn resumable<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).resumable().scope(|_| Some("tenant".into()))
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
