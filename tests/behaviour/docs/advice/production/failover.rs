//! The page's layer on simulated time: the outages that it survives, and what a retry gets after a crash.

use support::prelude::*;
use tower::retry::Retry;
use tower_idempotency::{EncryptedStore, client::RetryPolicy};

use super::{layer, send};

const SECOND: Duration = Duration::from_secs(1);

/// When the outage starts, and when the handler ends, in seconds. A lease is renewed after a third of its length, so 9
/// is the worst start for a lease of 30 s, and 59 for one of 180 s.
const TIMINGS: [(u32, u32); 6] = [(1, 2), (9, 10), (29, 30), (59, 60), (59, 200), (61, 200)];

type Layer = IdempotencyLayer<EncryptedStore<Arc<Faulty<Arc<MemoryStore>>>>>;

fn rerun(layer: Layer) -> Layer {
    layer.on_abandoned(OnAbandoned::Rerun)
}

struct Instance {
    app: Router,
    store: Arc<Faulty<Arc<MemoryStore>>>,
}

impl Instance {
    /// Returns two instances with the page's layer and further options. The first run takes `work` seconds.
    fn pair(options: impl Fn(Layer) -> Layer, work: u32, runs: &Runs) -> [Self; 2] {
        let records = Arc::new(MemoryStore::new());
        [runs.clone(), runs.clone()].map(|runs| {
            let store = Arc::new(Faulty::new(Arc::clone(&records)));
            let layer = options(layer(Arc::clone(&store)).scope(|_| Some("user/7".into())));
            let handler = async move || {
                if runs.count() == 1 {
                    sleep(work * SECOND).await;
                }
            };
            Self { app: Router::new().route("/", post(handler)).route_layer(layer), store }
        })
    }

    /// Starts the first request. After `seconds`, its client gives up, and the instance loses the store.
    async fn lose_store_after(&self, seconds: u32) {
        timeout(seconds * SECOND, send(&self.app, "POST /", "", "k", "{}")).await.unwrap_err();
        self.fail_store(Fault::BeforeEffect);
    }

    fn fail_store(&self, fault: Fault) {
        self.store.heal();
        for call in [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup] {
            self.store.fail_all(call, fault);
        }
    }

    async fn retry(&self) -> StatusCode {
        let request = Request::post("/").header("idempotency-key", "k").header("content-type", "application/json");
        let client = Retry::new(RetryPolicy::new(), self.app.clone());
        client.oneshot(request.body("{}".to_owned()).unwrap()).await.unwrap().status()
    }
}

/// The instance that gets the retry reconnects a second before the one that runs the handler.
async fn runs_in_failover(options: fn(Layer) -> Layer, (start, work): (u32, u32), outage: u32) -> usize {
    let runs = Runs::default();
    let [owner, other] = Instance::pair(options, work, &runs);
    owner.lose_store_after(start).await;
    sleep((outage - 1) * SECOND).await;
    let (status, ()) = tokio::join!(other.retry(), sleep(SECOND).map(|()| owner.store.heal()));
    assert_eq!(status, 200);
    runs.total()
}

#[tokio::test(start_paused = true)]
async fn a_failover_of_up_to_two_minutes_runs_a_handler_once_and_ends_in_a_replay() {
    for timing in TIMINGS {
        for outage in [60, 90, 120] {
            assert_eq!(runs_in_failover(|layer| layer, timing, outage).await, 1, "{timing:?} {outage}");
            assert_eq!(runs_in_failover(rerun, timing, outage).await, 1, "{timing:?} {outage}");
            let short = |layer| rerun(layer).lease(30 * SECOND);
            assert_eq!(runs_in_failover(short, timing, outage).await, 2, "the control: {timing:?} {outage}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_of_a_quarter_of_a_long_failover_lets_it_end_in_a_replay() {
    assert_eq!(runs_in_failover(|layer| layer.lease(100 * SECOND), (33, 34), 400).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_lease_below_one_and_a_half_failovers_can_run_a_slow_handler_twice() {
    assert_eq!(runs_in_failover(rerun, (59, 200), 125).await, 2);
}

/// Returns how often a slow handler that may be rerun runs at most, whenever in its lease the outage starts.
async fn most_runs(lease: u32, outage: u32, fault: Fault) -> usize {
    let mut most_runs = 0;
    for start in (1..=lease / 2).step_by(if lease > 60 { 3 } else { 1 }) {
        let runs = Runs::default();
        let [owner, other] = Instance::pair(|layer| rerun(layer).lease(lease * SECOND), lease + 160, &runs);
        owner.lose_store_after(start).await;
        owner.fail_store(fault);
        sleep(outage * SECOND).await;
        owner.store.heal();
        assert_eq!(other.retry().await, 200);
        most_runs = most_runs.max(runs.total());
    }
    most_runs
}

/// A renewal that has hung is repeated only after a delay, during which the lease can end.
#[tokio::test(start_paused = true)]
async fn a_handler_that_outlasts_the_failover_needs_a_lease_of_two_failovers() {
    assert_eq!(most_runs(180, 120, Fault::HangBefore).await, 2);
    for lease in [40, 50, 60, 90, 180, 240] {
        for fault in [Fault::BeforeEffect, Fault::HangBefore] {
            assert_eq!(most_runs(lease, lease / 2, fault).await, 1, "{lease} {fault:?}");
        }
    }
}

/// The store timeout of a renewal that hangs is a large part of a short lease.
#[tokio::test(start_paused = true)]
async fn a_short_lease_may_not_cover_a_failover_of_half_its_length() {
    assert_eq!(most_runs(18, 9, Fault::HangBefore).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_resumable_handler_repeats_no_finished_step_in_a_failover_with_the_default_lease() {
    let records = Arc::new(MemoryStore::new());
    let charges = Runs::default();
    let [owner, other] = [charges.clone(), charges.clone()].map(|charges| {
        let store = Arc::new(Faulty::new(Arc::clone(&records)));
        let layer = layer(Arc::clone(&store)).resumable().scope(|_| Some("user/7".into()));
        let handler = async move |attempt: Attempt| {
            attempt.step("charge", async |_| Ok::<_, ()>(charges.count())).await.unwrap();
            sleep(2 * SECOND).await;
        };
        Instance { app: Router::new().route("/", post(handler)).route_layer(layer), store }
    });
    owner.lose_store_after(1).await;
    sleep(120 * SECOND).await;
    assert_eq!(other.retry().await, 200);
    assert_eq!(charges.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_single_instance_that_reruns_survives_a_failover_with_a_short_lease() {
    for (start, work) in TIMINGS {
        let runs = Runs::default();
        let [only, _] = Instance::pair(|layer| rerun(layer).lease(30 * SECOND), work, &runs);
        only.lose_store_after(start).await;
        sleep(120 * SECOND).await;
        only.store.heal();
        assert_eq!(only.retry().await, 200);
        assert_eq!(runs.total(), 1, "{start} {work}");
    }
}

/// Returns the instance that is left after a crash. The other one never reaches the store again.
async fn survivor(options: fn(Layer) -> Layer) -> Instance {
    let [crashed, other] = Instance::pair(options, 9999, &Runs::default());
    crashed.lose_store_after(1).await;
    other
}

#[tokio::test(start_paused = true)]
async fn the_default_client_outlasts_a_crash_and_gets_the_final_rejection_or_the_rerun() {
    let cases: [(fn(_) -> _, _, _); 2] = [(|layer| layer, 409, 150), (rerun, 200, 180)];
    for (options, status, seconds) in cases {
        let start = Instant::now();
        assert_eq!(survivor(options).await.retry().await, status);
        // The client pauses for up to 10 s between its attempts.
        assert!((seconds..=seconds + 11).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_of_a_blocked_key_gets_409_after_25_seconds() {
    let instance = survivor(|layer| layer).await;
    let start = Instant::now();
    assert_eq!(send(&instance.app, "POST /", "", "k", "{}").await.problem(), "in-flight");
    assert_eq!(start.elapsed().as_secs(), 25);
}
