//! How long the layer waits for a stream to end, after a client disconnect and before a commit.

use std::io;

use support::prelude::*;

const MINUTE: Duration = Duration::from_secs(60);

/// An event stream that sends "1 ", and "2" or an error after a pause. It writes in its transaction, if it has one.
fn events(layer: &IdempotencyLayer<impl Store>, runs: &Runs, pause: Duration, breaks: bool) -> Router {
    let runs = runs.clone();
    let handler = post(async move |attempt: Attempt| {
        runs.count();
        attempt.transaction::<Pen>().iter().for_each(|pen| pen.write("charge"));
        let last = sleep(pause).map(move |()| if breaks { Err(io::Error::other("broken")) } else { Ok("2") });
        let pieces = stream::iter([Ok("1 ")]).chain(stream::once(last));
        ([("content-type", "text/event-stream")], axum::body::Body::from_stream(pieces))
    });
    Router::new().route("/pay", handler).layer(layer.clone())
}

/// Sends the request that [`charge`] repeats, and returns the unread body of its response.
async fn open(app: Router) -> axum::body::Body {
    let request = Request::post("/pay").header("idempotency-key", "k").body("{}".to_owned()).unwrap();
    app.oneshot(request).await.unwrap().into_body()
}

#[tokio::test(start_paused = true)]
async fn a_long_stream_finishes_without_its_client_and_is_replayed() {
    let (layer, charges) = (IdempotencyLayer::new(MemoryStore::new()), Charges::free());
    drop(open(events(&layer, &charges.runs, 9 * MINUTE, false)).await);
    sleep(8 * MINUTE).await;
    assert_eq!(charge(&layer, "k", &charges).await.problem(), "in-flight");

    assert_eq!(layer.drain(2 * MINUTE).await, 0);
    let retry = charge(&layer, "k", &charges).await;
    assert_eq!((retry.is_replay(), retry.text(), charges.runs.total()), (true, "1 2", 1));
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_cut_off_runs_again_only_if_the_application_decides_so() {
    for (policy, refusal) in [
        (OnAbandoned::Rerun, Some("not-replayable")),
        (OnAbandoned::Refuse, Some("outcome-unknown")),
        (OnAbandoned::ask(async |_| Verdict::Rerun), None),
    ] {
        let (layer, charges) = (IdempotencyLayer::new(MemoryStore::new()).on_abandoned(policy), Charges::free());
        drop(open(events(&layer, &charges.runs, Duration::MAX, false)).await);
        assert_eq!(layer.drain(11 * MINUTE).await, 0);

        let retry = charge(&layer, "k", &charges).await;
        match refusal {
            Some(problem) => assert_eq!((charges.runs.total(), retry.problem().as_str()), (1, problem)),
            None => assert_eq!(retry.headers["x-attempt"], "2"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_stream_commits_with_its_transaction_and_is_replayed() {
    for pause in [0, 240].map(Duration::from_millis) {
        let (ledger, charges) = (Ledger::new(), Charges::free());
        let layer = IdempotencyLayer::transactional(ledger.clone());
        let first = open(events(&layer, &charges.runs, pause, false)).await;
        assert_eq!(ledger.entries(), ["charge"]);
        assert_eq!(first.collect().await.unwrap().to_bytes(), "1 2");

        let retry = charge(&layer, "k", &charges).await;
        assert_eq!((retry.is_replay(), retry.text(), charges.runs.total()), (true, "1 2", 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_breaks_before_its_commit_sends_no_event() {
    let ledger = Ledger::new();
    let layer = IdempotencyLayer::transactional(ledger.clone());
    let mut first = open(events(&layer, &Runs::default(), Duration::ZERO, true)).await;
    assert!(first.frame().await.unwrap().is_err());
    assert_eq!(ledger.events(), ["rolled back", "abandoned"]);
}

#[tokio::test]
async fn a_stream_that_never_pauses_is_cut_off_after_its_grace_period() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).stream_grace_period(Duration::from_millis(10));
    let endless = async || axum::body::Body::from_stream(stream::repeat(Ok::<_, Infallible>(&[7; 4096][..])));
    drop(open(Router::new().route("/pay", post(endless)).layer(layer.clone())).await);
    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "not-replayable");
}

#[tokio::test(start_paused = true)]
async fn a_response_is_held_back_for_the_response_time_which_a_short_lease_limits_only_by_default() {
    let layer = |lease| IdempotencyLayer::new(MemoryStore::new()).lease(Duration::from_secs(lease));
    for (layer, seconds) in [(layer(90), 5), (layer(3), 3), (layer(3).response_time(MINUTE), 60)] {
        let slow = async || axum::body::Body::from_stream(stream::pending::<io::Result<Bytes>>());
        let start = Instant::now();
        let _body = open(Router::new().route("/pay", post(slow)).layer(layer)).await;
        assert_eq!(start.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_transaction_is_untouched_starts_at_once() {
    use tower_idempotency::{CachedStore, EncryptedStore, EncryptionKeys};

    let slow =
        async || ([("x-accel-buffering", "no")], axum::body::Body::from_stream(stream::pending::<io::Result<Bytes>>()));
    let store = CachedStore::new(EncryptedStore::new(Ledger::new(), EncryptionKeys::new(1, [1; 32])));
    let start = Instant::now();
    let _body = open(Router::new().route("/pay", post(slow)).layer(IdempotencyLayer::transactional(store))).await;
    assert_eq!(start.elapsed(), Duration::ZERO);
}
