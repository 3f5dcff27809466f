//! How steps are saved and read, also if the store rejects their list, loses it, or is down.

use async_trait::async_trait;
use support::hooks::{Hooked, Hooks, Written};
use tower_idempotency::store::{RecordId, StoreError};

use crate::engine::harness::*;

/// A store that rejects step lists of more bytes.
#[derive(Debug)]
struct Limited(Shared, usize);

#[async_trait]
impl Hooks for Limited {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        if steps.is_some_and(|steps| steps.as_encoded().len() > self.1) {
            // Lets paused time pass, so that endless retries would time out.
            sleep(Duration::from_secs(1)).await;
            return Err(StoreError::rejected("too long"));
        }
        self.0.renew(id, token, lease, steps).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_whose_result_the_store_rejects_stays_finished_without_that_result() {
    let once = Once::new(Hooked(Limited(shared(), 1000)));
    let reports = Runs::default();
    for _ in 0..2 {
        let run = Run::start(&once).await;
        assert_eq!(run.step("charge").await.unwrap(), 1);
        let report = async |_| Ok::<_, ()>(reports.count().to_string().repeat(1000));
        let reported = run.attempt.step("report", report).await;
        assert!(matches!(reported, Err(StepError::Changed(_) | StepError::BadResult(_))), "{reported:?}");
        run.fail().await;
    }
    assert_eq!(reports.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_step_list_that_the_store_always_rejects_fails_the_step_but_costs_a_slow_run_no_result() {
    let store = shared();
    let slow = Run::start(&Once::new(Hooked(Limited(Arc::clone(&store), 0)))).await;
    let charged = timeout(Duration::from_secs(3), slow.step("charge")).await.expect("it is not retried");
    assert!(matches!(charged, Err(StepError::Store(error)) if error.is_rejected()));

    // Unlike a write that has failed, a rejected write cannot arrive later.
    Run::take_over(&store, &instance(&store)).await.fail().await;
    assert_eq!(slow.succeed().await.unwrap(), Ran::Now(1));
    assert_eq!(key_status(&store).await, KeyStatus::Completed(1));
}

#[tokio::test(start_paused = true)]
async fn steps_that_start_and_finish_together_share_their_two_writes() {
    let store = shared();
    let run = Run::start(&instance(&store)).await;
    assert!(join_all(["a", "b", "c"].map(|name| run.step(name))).await.iter().all(Result::is_ok));
    assert_eq!(store.calls(Operation::Renew), 2);
}

#[tokio::test(start_paused = true)]
async fn a_write_of_steps_reclaims_a_record_that_the_store_keeps_losing_only_once() {
    let store = shared();
    let run = Run::start(&instance(&store)).await;
    let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
    store.fail_all(Operation::Renew, Fault::DelayBefore(Duration::from_secs(1)));
    let lose = async {
        for _ in 0..20 {
            sleep(Duration::from_millis(300)).await;
            let _ = store.release(&id("k"), token).await.unwrap();
        }
    };
    let (charged, ()) = tokio::join!(run.step("charge"), lose);
    assert!(matches!((charged, store.calls(Operation::Claim)), (Err(StepError::Lost), 2)));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_step_is_repeated_without_a_write_unless_it_has_a_new_decision() {
    let lost = ("step a { fail }", "ran a, 500");
    check(RESUMABLE, &[lost, ("store fails every renew; step a { store heals }", "ran a, 201")]).await;
    check(RESUMABLE, &[lost, ("store fails every renew; decide price; step a", "ran price, a got Store, 500")]).await;
    let decided = ("decide price; step a { crash }", "ran price, ran a, 500");
    check(RESUMABLE, &[lost, decided, ("decide price; step a", "ran a, 201")]).await;
}
