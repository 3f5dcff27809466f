//! The store has failed the release of a key under which nothing was done. That release waits in the background.

use support::{
    calls::id,
    hooks::{Hooked, Hooks, Written},
    prelude::*,
};
use tower_idempotency::{
    Once, OnceError, Ran, Rejection,
    store::{RecordId, StoreError},
};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const LEASE: Duration = Duration::from_secs(30);

type Shaky = Arc<Faulty<MemoryStore>>;

/// Returns a store that fails each release, and an instance on it.
pub(super) fn without_releases(fault: Fault) -> (Shaky, Once) {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    store.fail_all(Operation::Release, fault);
    (Arc::clone(&store), Once::new(store).lease(LEASE).no_wait())
}

pub(super) async fn do_nothing(once: &Once, key: impl ToString) {
    let work = once.key("tenant", key.to_string()).run(async |_| Err::<u32, _>(()));
    assert!(matches!(work.nothing_done_if(|()| true).await, Err(OnceError::Failed(()))));
}

/// Runs a key, and returns the number of the attempt.
pub(super) async fn run(once: &Once, key: &str) -> Result<Ran<u32>, OnceError<()>> {
    once.key("tenant", key).run(async |attempt| Ok(attempt.number())).await
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_left_to_expire_if_a_retry_may_take_the_key_over() {
    let (store, once) = without_releases(Fault::BeforeEffect);
    do_nothing(&once, "k").await;
    sleep(LEASE).await;
    assert_eq!(store.calls(Operation::Renew), 0);
    let elsewhere = Once::new(Arc::clone(&store)).no_wait();
    assert_eq!(run(&elsewhere, "k").await.unwrap(), Ran::Now(2));

    store.heal();
    assert_eq!(once.drain(LEASE).await, 0);
    assert_eq!(run(&once, "k").await.unwrap(), Ran::Earlier(2), "the late release leaves the response alone");
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_renewed_if_an_abandoned_record_would_block_the_retry() {
    for policy in [OnAbandoned::Refuse, OnAbandoned::ask(async |_| Verdict::Refuse)] {
        let (store, once) = without_releases(Fault::BeforeEffect);
        let once = once.on_abandoned(policy.clone());
        do_nothing(&once, "k").await;
        sleep(4 * LEASE).await;
        let elsewhere = Once::new(Arc::clone(&store)).no_wait().on_abandoned(policy);
        assert!(matches!(run(&elsewhere, "k").await, Err(OnceError::Refused(Rejection::InFlight))));
        store.heal();
        assert_eq!(once.drain(LEASE).await, 0);
        assert_eq!(run(&elsewhere, "k").await.unwrap(), Ran::Now(1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_is_renewed_if_a_recovery_would_send_a_retracted_call() {
    let (store, once) = without_releases(Fault::BeforeEffect);
    let recoveries = Runs::default();
    let counted = recoveries.clone();
    let recover = move |_: Attempt, _: u32| {
        counted.count();
        async { Ok::<_, String>(()) }
    };
    let elsewhere = Once::new(Arc::clone(&store)).resumable().recover_from("order", recover.clone());
    elsewhere.key("tenant", "other").run(async |it| it.step("mail", async |_| Ok::<_, ()>(())).await).await.unwrap();
    let order = async |attempt: Attempt| {
        attempt.decide("order", async || Ok::<_, String>(10_u32)).await?;
        let charged = attempt.step("charge", async |_| Err::<(), _>("connection refused".to_owned())).await;
        attempt.retract_step("charge");
        charged
    };
    let once = once.resumable().recover_from("order", recover);
    once.key("tenant", "k").run(order).await.unwrap_err();
    sleep(40 * LEASE).await;
    store.heal();
    assert_eq!(once.drain(LEASE).await, 0);
    assert_eq!(recoveries.total(), 0);
    assert_eq!(store.lookup(&id("k")).await.unwrap(), None);
}

/// Limits the size of a step list, and counts the writes that it rejects.
#[derive(Debug, Default)]
struct Small {
    records: MemoryStore,
    rejections: Runs,
}

#[async_trait::async_trait]
impl Hooks for Small {
    fn inner(&self) -> &dyn Store {
        &self.records
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        if steps.is_some_and(|steps| steps.as_encoded().len() > 2000) {
            self.rejections.count();
            return Err(StoreError::rejected("the steps are too large"));
        }
        self.records.renew(id, token, lease, steps).await
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_did_nothing_ends_its_lease_without_the_steps_that_the_store_rejects() {
    let store = Arc::new(Hooked(Small::default()));
    let once = Once::new(Arc::clone(&store)).resumable().no_wait();
    let order = async |attempt: Attempt| {
        attempt.step("reserve", async |_| Ok::<_, ()>(())).await?;
        attempt.decide("cart", async || Ok("x".repeat(3000))).await?;
        attempt.step("charge", async |_| Ok(())).await
    };
    // The second attempt only replays its step.
    for attempt in 1..=2 {
        once.key("tenant", "k").run(order).await.unwrap_err();
        sleep(SECOND).await;
        let record = store.lookup(&id("k")).await.unwrap().unwrap();
        assert!(matches!(record.state, State::Abandoned { .. }), "attempt {attempt}: {record:?}");
        let steps = record.decode_steps().unwrap();
        assert_eq!(Vec::from_iter(steps.iter().map(|step| (step.name(), step.is_finished()))), [("reserve", true)]);
    }
    let rejections = store.rejections.total();
    assert_eq!(once.drain(LEASE).await, 0);
    assert_eq!(store.rejections.total(), rejections);
}
