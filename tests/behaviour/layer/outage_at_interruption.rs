//! A run is interrupted while the store is down. Its lease ends when the store is back, and its record is as after a
//! crash. `databases/commits/restarts.rs` restarts real SQL servers.

use std::{panic::resume_unwind, sync::Mutex};

use support::{
    calls::{id, until},
    hooks::{Hooked, Hooks, Written},
    prelude::*,
};
use tower_idempotency::{
    KeyStatus, Once, OnceError, Ran, Rejection,
    store::{RecordId, StoreError},
};

use crate::engine::harness::{RESUMABLE, Scenario};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(180);
/// The longest pause between two repeats, plus the default `store_timeout` of a repeat that hangs.
const SOON: Duration = Duration::from_secs(11);
const FAULTS: [Fault; 4] = [Fault::BeforeEffect, Fault::AfterEffect, Fault::HangBefore, Fault::HangAfter];

type Shaky = Arc<Faulty<MemoryStore>>;

fn jobs() -> (Shaky, Once) {
    let (store, layer) = faulty();
    (store, Once::from(layer).lease(LEASE).no_wait())
}

fn begin_outage<S>(store: &Faulty<S>) {
    for operation in [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup] {
        store.fail_all(operation, Fault::BeforeEffect);
    }
}

/// Ends the outage after some time, and checks that these keys are in flight until then, and abandoned soon afterwards.
async fn assert_freed_after_outage(store: &Faulty<impl Store>, ids: &[RecordId]) {
    sleep(12 * SECOND).await;
    store.heal();
    for id in ids {
        assert!(matches!(store.lookup(id).await.unwrap().unwrap().state, State::InFlight { .. }));
    }
    sleep(SOON).await;
    for id in ids {
        assert!(matches!(store.lookup(id).await.unwrap().unwrap().state, State::Abandoned { .. }));
    }
}

/// Runs a key whose work fails.
async fn fail(once: &Once, key: impl ToString) {
    let failed = once.key("tenant", key.to_string()).run(async |_| Err::<(), _>(())).await;
    assert!(matches!(failed, Err(OnceError::Failed(()))));
}

/// Runs the key, and returns the number of the attempt.
async fn rerun(once: &Once) -> Result<Ran<u32>, OnceError<()>> {
    once.key("tenant", "k").run(async |attempt| Ok(attempt.number())).await
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_run_ends_its_lease_when_the_store_is_back() {
    for fault in FAULTS {
        let (store, once) = jobs();
        store.fail_all(Operation::Renew, fault);
        fail(&once, "k").await;
        assert_eq!(once.drain(SECOND).now_or_never(), Some(0), "a drain does not wait for the store");
        sleep(100 * SECOND).await;
        store.heal();
        sleep(SOON).await;
        assert_eq!(rerun(&once).await.unwrap(), Ran::Now(2), "{fault:?}");
    }
}

#[tokio::test]
async fn a_request_that_fails_in_an_outage_can_be_retried_on_each_store_without_waiting_for_its_lease() {
    let store = Arc::new(Faulty::new(fresh_store()));
    let layer = IdempotencyLayer::new(Arc::clone(&store))
        .lease(20 * PATIENCE)
        .store_timeout(PATIENCE)
        .on_abandoned(OnAbandoned::Rerun);
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    interrupt(&layer, "k").await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "in-flight");
    store.heal();
    assert_eq!(retry(async || charge(&layer, "k", &Charges::free()).await).await.headers["x-attempt"], "2");
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn work_that_fails_while_redis_restarts_can_be_retried_without_waiting_for_its_lease() {
    let server = Arc::new(support::redis_server::Server::start(&["--appendonly", "yes", "--appendfsync", "always"]));
    let store =
        until("Redis accepts a login", async || tower_idempotency::RedisStore::connect(server.url()).await.ok());
    let once = Once::new(store.await).lease(20 * PATIENCE).no_wait();
    let killed = Arc::clone(&server);
    let work = async move |_| {
        killed.kill();
        Err::<u32, _>(())
    };
    assert!(matches!(once.key("tenant", "k").run(work).await, Err(OnceError::Failed(()))));
    server.start_again();
    let ran = until("the key is free", async || rerun(&once).await.ok()).await;
    assert!(matches!(ran, Ran::Now(2..)), "{ran:?}");
}

#[tokio::test(start_paused = true)]
async fn a_panic_or_a_run_timeout_in_an_outage_blocks_its_key_only_until_the_store_is_back() {
    for panics in [true, false] {
        let (store, once) = jobs();
        let shaky = Arc::clone(&store);
        let work = async move |_| {
            begin_outage(&shaky);
            if panics {
                resume_unwind(Box::new("interrupted"));
            }
            std::future::pending::<Result<(), ()>>().await
        };
        let ended = tokio::spawn(once.run_timeout(9 * SECOND).key("tenant", "k").run(work)).await;
        assert!(matches!(ended, Err(_) | Ok(Err(OnceError::Refused(Rejection::TimedOut)))));
        assert_freed_after_outage(&store, &[id("k")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_breaks_in_an_outage_blocks_its_key_only_until_the_store_is_back() {
    let (store, layer) = faulty();
    let shaky = Arc::clone(&store);
    let handler = async move || {
        let broken = async move {
            sleep(SECOND).await;
            begin_outage(&shaky);
            Err::<Bytes, _>("broken")
        };
        ([("content-type", "text/event-stream")], axum::body::Body::from_stream(stream::once(broken)))
    };
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    let request = Request::post("/").header("idempotency-key", "k").body(String::new()).unwrap();
    app.oneshot(request).await.unwrap().into_body().collect().await.unwrap_err();
    assert_freed_after_outage(&store, &[record("k")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_that_fails_in_an_outage_blocks_both_keys_only_until_the_store_is_back() {
    let (store, once) = jobs();
    let once = once.recommended();
    let shaky = Arc::clone(&store);
    let nested = once.key("tenant", "nested");
    let payout = async move |_| {
        begin_outage(&shaky);
        Err::<(), _>(())
    };
    once.key("tenant", "k").run(async move |_| nested.run(payout).await.map(drop)).await.unwrap_err();
    assert_freed_after_outage(&store, &[id("k"), id("nested")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_fails_in_an_outage_blocks_its_key_only_until_the_store_is_back() {
    let (store, once) = jobs();
    let recoveries = Runs::default();
    let shaky = Arc::clone(&store);
    let counted = recoveries.clone();
    let once = once.recover_after(20 * SECOND).recover("refund", async move |_| {
        begin_outage(&shaky);
        counted.count();
        Err::<(), BoxError>("the database is down".into())
    });
    let charge = async |attempt: Attempt| attempt.step("charge", async |_| Err::<(), _>(())).await;
    once.key("tenant", "k").run(charge).await.unwrap_err();
    while recoveries.total() == 0 {
        sleep(SECOND).await;
    }
    assert_freed_after_outage(&store, &[id("k")]).await;
}

/// Saving a decision late would let a recovery run where, after a crash, only a retry could.
#[tokio::test(start_paused = true)]
async fn the_late_end_of_a_lease_writes_no_steps() {
    let (store, once) = jobs();
    let shaky = Arc::clone(&store);
    let work = async move |attempt: Attempt| {
        let charge = async |_| {
            begin_outage(&shaky);
            Ok::<_, ()>(())
        };
        attempt.step("charge", charge).await
    };
    once.recommended().key("tenant", "k").run(work).await.unwrap_err();
    assert_freed_after_outage(&store, &[id("k")]).await;
    let steps = store.lookup(&id("k")).await.unwrap().unwrap().decode_steps().unwrap();
    assert_eq!(Vec::from_iter(steps.iter().map(|step| (step.name(), step.is_finished()))), [("charge", false)]);
}

/// Rejects the write that would end a lease together with its steps.
#[derive(Debug, Default)]
struct RejectsFinalSteps(MemoryStore);

#[async_trait::async_trait]
impl Hooks for RejectsFinalSteps {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        if lease.term.is_zero() && steps.is_some() {
            return Err(StoreError::rejected("the steps are too large"));
        }
        self.0.renew(id, token, lease, steps).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_last_steps_the_store_rejects_ends_its_lease_without_them() {
    let once = Once::new(Hooked(RejectsFinalSteps::default())).recommended().lease(LEASE);
    let charge = async |attempt: Attempt| attempt.step("charge", async |_| Err::<(), _>(())).await;
    once.key("tenant", "k").run(charge).await.unwrap_err();
    sleep(SECOND).await;
    assert_eq!(once.status::<()>(&id("k")).await.unwrap(), KeyStatus::Interrupted);
}

#[tokio::test(start_paused = true)]
async fn the_late_end_of_a_lease_leaves_a_later_attempt_alone() {
    let (store, once) = jobs();
    store.fail_all(Operation::Renew, Fault::AfterEffect);
    fail(&once, "k").await;
    store.heal();
    let slow = once.key("tenant", "k").run(async |_| {
        sleep(20 * SECOND).await;
        Ok::<_, ()>(0_u32)
    });
    let elsewhere = Once::new(Arc::clone(&store)).no_wait();
    let (ran, duplicate) = tokio::join!(slow, sleep(10 * SECOND).then(|()| rerun(&elsewhere)));
    assert_eq!(store.calls(Operation::Renew), 2, "the write was repeated during the later attempt");
    assert_eq!(ran.unwrap(), Ran::Now(0));
    assert!(matches!(duplicate, Err(OnceError::Refused(Rejection::InFlight))));
}

/// A later write would postpone the recovery.
#[tokio::test(start_paused = true)]
async fn an_interrupted_run_writes_nothing_after_its_lease_has_expired() {
    for fault in FAULTS {
        let (store, once) = jobs();
        let expired = Instant::now() + LEASE;
        store.fail_all(Operation::Renew, fault);
        fail(&once, "k").await;
        tokio::time::sleep_until(expired).await;
        let calls = store.calls(Operation::Renew);
        store.heal();
        sleep(LEASE).await;
        assert_eq!(store.calls(Operation::Renew), calls, "{fault:?}");
        assert_eq!(rerun(&once).await.unwrap(), Ran::Now(2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_process_that_was_paused_beyond_its_lease_does_not_end_that_lease_again() {
    let (store, once) = jobs();
    store.fail_next(Operation::Renew, Fault::BeforeEffect);
    fail(&once, "k").await;
    tokio::task::yield_now().await;
    tokio::time::advance(LEASE).await;
    sleep(SOON).await;
    assert_eq!(store.calls(Operation::Renew), 1);
}

/// These renewals are not the regular ones, and the run has to know of them too.
#[tokio::test(start_paused = true)]
async fn a_lease_that_was_renewed_after_a_callback_or_before_a_commit_is_ended_until_its_new_expiry() {
    for has_callback in [true, false] {
        let store = Arc::new(Faulty::new(Scenario::new(RESUMABLE).database));
        let once = Once::new(Arc::clone(&store)).recommended().lease(LEASE);
        if has_callback {
            fail(&once, "k").await;
        }
        let claimed = Instant::now();
        let shaky = Arc::clone(&store);
        let work = async move |attempt: Attempt| {
            if !has_callback {
                sleep(50 * SECOND).await;
                attempt.commit_once("book", async |_| Err::<(), _>(())).await.unwrap_err();
            }
            begin_outage(&shaky);
            Err::<(), _>(())
        };
        let asking = once.on_abandoned(OnAbandoned::ask(|_| sleep(50 * SECOND).map(|()| Verdict::Rerun)));
        asking.key("tenant", "k").run(work).await.unwrap_err();
        tokio::time::sleep_until(claimed + LEASE).await;
        assert_freed_after_outage(&store, &[id("k")]).await;
    }
}

/// Serves one call at a time, in 40 ms. A renewal stays in that queue even if its caller has timed out.
#[derive(Debug, Default)]
struct Serial {
    records: MemoryStore,
    busy_until: Mutex<Option<Instant>>,
}

impl Serial {
    async fn wait_in_queue(&self) {
        let start = self.busy_until.lock().unwrap().map_or(Instant::now(), |until| until.max(Instant::now()));
        let served = *self.busy_until.lock().unwrap().insert(start + Duration::from_millis(40));
        tokio::time::sleep_until(served).await;
    }
}

#[async_trait::async_trait]
impl Hooks for Serial {
    fn inner(&self) -> &dyn Store {
        &self.records
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.wait_in_queue().await;
        self.records.renew(id, token, lease, steps).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_thousand_repeats_on_a_slow_store_fail_no_new_step_and_cost_no_running_work_its_lease() {
    let store = Arc::new(Faulty::new(Hooked(Serial::default())));
    let once = Once::new(Arc::clone(&store)).lease(LEASE).no_wait();
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    for key in 0..1000 {
        fail(&once, key).await;
    }
    store.heal();
    let running = once.clone().lease(30 * SECOND).key("tenant", "running");
    tokio::spawn(running.run(async |_| sleep(LEASE).map(Ok::<_, ()>).await));
    for second in 0..40 {
        sleep(SECOND).await;
        let charge = async |attempt: Attempt| attempt.step("charge", async |_| Ok::<_, ()>(())).await;
        assert_eq!(once.key("tenant", format!("new-{second}")).run(charge).await.unwrap(), Ran::Now(()));
        assert!(matches!(store.lookup(&id("running")).await.unwrap().unwrap().state, State::InFlight { .. }));
    }
    assert_eq!(once.status::<()>(&id("999")).await.unwrap(), KeyStatus::Interrupted);
}

/// The upgrade notes recommend this to users whose tests imitate a crash.
#[tokio::test(start_paused = true)]
async fn a_store_wrapper_that_keeps_failing_imitates_a_crash() {
    let shared = Arc::new(MemoryStore::new());
    let crashed = Arc::new(Faulty::new(Arc::clone(&shared)));
    crashed.fail_all(Operation::Renew, Fault::BeforeEffect);
    fail(&Once::new(crashed).lease(LEASE), "k").await;
    let once = Once::new(shared).no_wait();
    sleep(LEASE - SECOND).await;
    assert!(matches!(rerun(&once).await, Err(OnceError::Refused(Rejection::InFlight))));
    sleep(SECOND).await;
    assert_eq!(rerun(&once).await.unwrap(), Ran::Now(2));
}

#[tokio::test(start_paused = true)]
async fn at_most_16384_interrupted_runs_wait_to_end_their_leases_and_count_for_no_limit_of_runs() {
    let (store, layer) = faulty();
    let once = Once::from(layer.max_runs(1)).lease(LEASE);
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    for key in 0..17_000 {
        fail(&once, key).await;
    }
    store.heal();
    sleep(SOON).await;
    assert_eq!(store.calls(Operation::Renew), 17_000 + 16_384);
}
