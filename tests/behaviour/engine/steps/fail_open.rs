//! A layer that fails open runs decisions and steps without a record.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn without_a_record_decisions_and_steps_run_each_time_and_pass_on_their_errors() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    store.fail_all(Operation::Claim, Fault::BeforeEffect);
    let layer = resumable(store).on_outage(OnOutage::Proceed);
    let charges = Runs::default();
    let own = charges.clone();
    let handler = async move |attempt: Attempt| {
        let code = attempt.decide("order", async || Ok(201)).await?;
        step(&attempt, "charge", &own).await.and(Ok(status(code)))
    };
    assert_eq!((send(&layer, handler).await, charges.total()), ([201, 201], 2));

    let sold_out = async |attempt: Attempt| attempt.decide("order", async || Err::<(), _>(status(409))).await;
    assert_eq!(send(&layer, sold_out).await, [409]);
    assert_eq!(send(&layer, async |attempt| failing(&attempt, "charge", 502).await).await, [502]);
}

#[tokio::test(start_paused = true)]
async fn resumable_work_that_fails_open_runs_its_steps_if_the_store_keeps_no_receipts() {
    let store = shared();
    store.fail_next(Operation::Claim, Fault::BeforeEffect);
    let run = Run::start(&instance(&store).resumable().on_outage(OnOutage::Proceed)).await;
    assert!(!run.attempt.is_protected());
    assert_eq!(run.step("charge").await.unwrap(), 1);
}
