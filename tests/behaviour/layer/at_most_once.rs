//! By default a plain request runs at most once, and runs again only where that is safe or asked for.

use std::{future::pending, io};

use support::charges::{crash, post_to};
use tower_idempotency::{KeySource, store::RecordId};

use crate::engine::harness::*;

type Layer = IdempotencyLayer<Arc<dyn Store>>;
type Options = fn(Layer) -> Layer;

/// The `Retry-After` of a blocked retry while the first run may be alive.
const IN_DOUBT: Option<u64> = Some(6);
const FINAL: Option<u64> = None;

fn new(store: &(impl Store + Clone)) -> Layer {
    IdempotencyLayer::new(Arc::new(store.clone()) as Arc<dyn Store>).store_timeout(PATIENCE)
}

fn app<F>(layer: &Layer, handler: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static) -> Router
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    Router::new().route("/pay", post_boxed(handler)).layer(layer.clone()).layer(CatchPanicLayer::new())
}

fn order(app: &Router) -> impl Future<Output = Answer> + Send + use<> {
    post_to(app, &[], "{}")
}

/// Retries the key `k`. A run responds with the number of its attempt.
async fn rerun(layer: &Layer) -> Answer {
    order(&app(layer, async |attempt| format!("attempt {}", attempt.number()))).await
}

/// Checks that a retry does not run, and returns the seconds of its `Retry-After`.
async fn blocked(layer: &Layer) -> Option<u64> {
    let retry = rerun(layer).await;
    assert_eq!(retry.status, 409, "{retry:?}");
    assert_eq!(retry.problem(), "outcome-unknown");
    retry.headers.get("retry-after").map(|seconds| seconds.to_str().unwrap().parse().unwrap())
}

/// Lets an instance die in its handler, and ends its lease.
async fn crash_on(store: &Fresh) {
    crash(store, |link, charges| order(&pay(&charges, &new(&link)))).await;
    end_lease(store, "k").await;
}

fn template() -> StatusCode {
    panic!("the receipt has no template")
}

#[tokio::test]
async fn outcome_unknown_is_final_after_a_panic_and_has_retry_after_following_an_error_or_a_timeout() {
    let layer = new(&fresh_store());
    assert_eq!(order(&app(&layer, async |_| template())).await.status, 500);
    assert_eq!(blocked(&layer).await, FINAL);

    let layer = new(&fresh_store());
    interrupt(&layer, "k").await;
    assert_eq!(blocked(&layer).await, IN_DOUBT);

    let layer = new(&fresh_store());
    let hasty = layer.clone().run_timeout(Duration::from_millis(20));
    assert_eq!(order(&app(&hasty, |_| pending::<()>())).await.problem(), "timed-out");
    assert_eq!(blocked(&layer).await, IN_DOUBT);
}

#[tokio::test]
async fn after_a_broken_body_a_retry_gets_outcome_unknown_with_retry_after() {
    for kind in ["text/plain", "text/event-stream"] {
        let layer = new(&fresh_store());
        let broken = app(&layer, async move |_| {
            let pieces = stream::iter([Ok("half"), Err(io::Error::other("broken"))]);
            ([("content-type", kind)], axum::body::Body::from_stream(pieces))
        });
        let request = Request::post("/pay").header("idempotency-key", "k").body("{}".to_owned()).unwrap();
        broken.oneshot(request).await.unwrap().collect().await.unwrap_err();
        assert_eq!(layer.drain(PATIENCE).await, 0);
        assert_eq!(blocked(&layer).await, IN_DOUBT, "{kind}");
    }
}

#[tokio::test]
async fn after_a_crash_a_retry_gets_outcome_unknown_with_retry_after_and_later_without() {
    let store = fresh_store();
    crash_on(&store).await;
    assert_eq!(blocked(&new(&store)).await, IN_DOUBT);
    let hasty = new(&store).lease(Duration::from_millis(100));
    eventually_asked(async || blocked(&hasty).await == FINAL).await;
}

#[tokio::test(start_paused = true)]
async fn a_crashed_run_may_be_alive_for_150_s_and_its_record_expires_after_a_day() {
    let store = Arc::new(MemoryStore::new());
    crash(&store, |link, charges| order(&pay(&charges, &new(&link)))).await;
    let (layer, start) = (new(&store), Instant::now());
    sleep(29 * SECOND).await;
    assert_eq!(rerun(&layer).await.problem(), "in-flight");
    for (time, expected) in [(31 * SECOND, IN_DOUBT), (149 * SECOND, IN_DOUBT), (151 * SECOND, FINAL), (DAY, FINAL)] {
        advance(time - start.elapsed()).await;
        assert_eq!(blocked(&layer).await, expected, "after {time:?}");
    }
    advance(MINUTE).await;
    assert_eq!(rerun(&layer).await.text(), "attempt 1");
}

#[tokio::test]
async fn a_run_that_was_only_cut_off_from_the_store_is_replayed_to_the_retry_that_it_has_blocked() {
    let (store, charges) = (fresh_store(), Charges::held());
    // No renewal falls into this test.
    let slow = charges.begin(order(&pay(&charges, &new(&store).lease(HOUR)))).await;
    end_lease(&store, "k").await;
    assert_eq!(blocked(&new(&store)).await, IN_DOUBT);
    assert_eq!(slow.end().await.status, 201);
    let retry = rerun(&new(&store)).await;
    assert_eq!((retry.is_replay(), retry.text()), (true, "charge 1"));
}

#[tokio::test]
async fn a_retry_runs_after_a_status_that_releases_the_key_or_an_interruption_by_the_handler() {
    for (code, outcome, expected) in
        [(429, None, "attempt 1"), (503, None, "attempt 1"), (502, Some(Outcome::Interrupted), "attempt 2")]
    {
        let layer = new(&fresh_store());
        assert_eq!(order(&app(&layer, async move |_| (status(code), outcome, ()))).await.status, code);
        assert_eq!(rerun(&layer).await.text(), expected);
    }
}

#[tokio::test]
async fn an_interruption_or_an_operator_allows_only_the_next_run() {
    for is_resumed in [false, true] {
        let store = fresh_store();
        let layer = new(&store);
        if is_resumed {
            interrupt(&layer, "k").await;
            assert_eq!(layer.resume(&record("k")).await.unwrap(), Settled::Done);
        } else {
            order(&app(&layer, async |_| (Outcome::Interrupted, StatusCode::BAD_GATEWAY))).await;
        }
        crash_on(&store).await;
        assert_eq!(blocked(&layer).await, IN_DOUBT, "resumed: {is_resumed}");
    }
}

#[tokio::test]
async fn in_a_layer_with_a_recovery_a_step_allows_a_rerun_after_a_panic_and_a_decision_does_not() {
    for has_step in [true, false] {
        let layer = new(&fresh_store()).recover("orders", async |_| Ok(Response::default()));
        let charges = Runs::default();
        let own = charges.clone();
        let app = app(&layer, async move |attempt| {
            attempt.decide("order", async || Ok::<_, ()>(1)).await.unwrap();
            if has_step {
                step(&attempt, "charge", &own).await.unwrap();
            }
            if attempt.is_rerun() { StatusCode::CREATED } else { template() }
        });
        assert_eq!(order(&app).await.status, 500);
        if has_step {
            assert_eq!((order(&app).await.status.as_u16(), charges.total()), (201, 1));
        } else {
            assert_eq!(blocked(&layer).await, FINAL);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_layer_with_a_recovery_a_step_or_a_commit_allows_a_rerun_after_a_crash_and_a_decision_does_not() {
    for mode in [PLAIN.with_recover(), RECOMMENDED.with_recover()] {
        check(mode, &[("step a; crash", "ran a, 500"), ("step a", "201")]).await;
        check(mode, &[("step a { crash }", "ran a, 500"), ("step a", "ran a, 201")]).await;
        check(mode, &[("commit a; crash", "ran a, committed a, 500"), ("commit a", "201")]).await;
        check(mode, &[("commit a { crash }", "ran a, 500"), ("commit a", "409")]).await;
        check(mode, &[("decide a; sleep 60s; crash", "ran a, 500"), ("decide a", "409")]).await;
        let interrupted = ("decide a; respond 502 Interrupted", "ran a, 502");
        check(mode, &[interrupted, ("crash", "500"), ("decide a", "409")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn in_a_layer_without_steps_a_decision_allows_no_rerun_after_a_crash() {
    for is_second_attempt in [false, true] {
        let store = Arc::new(MemoryStore::new());
        let decide = async |attempt: Attempt| attempt.decide("order", async || Ok::<_, ()>(1)).await.unwrap();
        if is_second_attempt {
            let interrupted = app(&new(&store), async move |attempt| {
                decide(attempt).await;
                (Outcome::Interrupted, StatusCode::BAD_GATEWAY)
            });
            assert_eq!(order(&interrupted).await.status, 502);
        }
        crash(&store, |link, charges| {
            order(&app(&new(&link).lease(3 * SECOND), async move |attempt| {
                decide(attempt).await;
                // The lease is renewed in this time.
                sleep(5 * SECOND).await;
                charges.charge().await
            }))
        })
        .await;
        end_lease(&*store, "k").await;
        assert_eq!(blocked(&new(&store)).await, IN_DOUBT, "second attempt: {is_second_attempt}");
    }
}

#[tokio::test]
async fn a_crashed_request_runs_again_in_resumable_mode_for_senders_that_expect_it_and_with_rerun() {
    let reruns: [Options; 4] = [
        |layer| layer.resumable().scope(|_| Some("tenant".into())),
        |layer| layer.webhook("tenant", KeySource::header(HeaderName::from_static("idempotency-key")), |_, _| true),
        |layer| layer.agentic_commerce(|_| Some("tenant".into())),
        |layer| layer.on_abandoned(OnAbandoned::Rerun),
    ];
    for (number, options) in reruns.into_iter().enumerate() {
        let store = fresh_store();
        crash(&store, |link, charges| order(&pay(&charges, &options(new(&link))))).await;
        let crashed = support::calls::all_records(&store).await.remove(0);
        end_lease_of(&store, &RecordId::new(crashed.scope.unwrap(), crashed.key)).await;
        assert_eq!(rerun(&options(new(&store))).await.text(), "attempt 2", "row {number}");
    }
}

#[tokio::test]
async fn a_crashed_job_runs_again_even_if_its_once_comes_from_a_plain_layer() {
    let store = fresh_store();
    crash(&store, |link, charges| {
        Once::from(new(&link)).key("tenant", "k").run(async move |_| Ok::<_, ()>(charges.charge().await.1))
    })
    .await;
    end_lease_of(&store, &id("k")).await;
    let retry = Once::from(new(&store)).key("tenant", "k").run(async |attempt| Ok::<_, ()>(attempt.number()));
    assert_eq!(retry.await.unwrap(), Ran::Now(2));
}

#[tokio::test]
async fn in_transactional_mode_a_failed_request_runs_again() {
    let layer = IdempotencyLayer::transactional(Ledger::new());
    interrupt(&layer, "k").await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.headers["x-attempt"], "2");
}

#[cfg(feature = "integrations")]
mod own_client {
    use support::two_instances::disconnect;
    use tower::retry::Retry;
    use tower_idempotency::client::RetryPolicy;

    use super::*;

    /// Returns the client's last status, and the seconds for which it has retried.
    async fn retry(app: Router) -> (u16, u64) {
        let request = Request::post("/pay").header("idempotency-key", "k").body("{}".to_owned()).unwrap();
        let start = Instant::now();
        let response = Retry::new(RetryPolicy::new(), app).oneshot(request).await.unwrap();
        (response.status().as_u16(), start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn the_client_gives_up_at_once_after_a_panic() {
        let charges = Runs::default();
        let own = charges.clone();
        let app = app(&new(&Arc::new(MemoryStore::new())), async move |_| {
            own.count();
            template()
        });
        assert_eq!((retry(app).await, charges.total()), ((409, 0), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn the_default_deadline_of_the_client_outlasts_a_failover_and_the_longest_lease() {
        let (store, charges) = (Arc::new(MemoryStore::new()), Charges::held());
        let link = Arc::new(Faulty::new(Arc::clone(&store)));
        let owner = charges.begin(order(&pay(&charges, &new(&link)))).await;
        disconnect(&link);
        tokio::spawn(async move {
            owner.end().await;
            sleep(135 * SECOND).await;
            link.heal();
        });
        assert_eq!((retry(pay(&charges, &new(&store))).await.0, charges.runs.total()), (201, 1));

        let store = Arc::new(MemoryStore::new());
        crash(&store, |link, charges| order(&pay(&charges, &new(&link).on_abandoned(OnAbandoned::Rerun)))).await;
        let (status, seconds) = retry(pay(&Charges::free(), &new(&store).on_abandoned(OnAbandoned::Rerun))).await;
        assert!(status == 201 && seconds >= 179, "{status} after {seconds} s");
    }
}
