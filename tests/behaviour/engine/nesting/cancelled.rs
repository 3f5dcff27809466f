//! Code that runs when a step is cancelled still belongs to that step.

use crate::engine::harness::*;

/// Frees a seat in a job of its own when it is dropped.
struct Reservation(Once, Runs);

impl Drop for Reservation {
    fn drop(&mut self) {
        let frees = self.1.clone();
        tokio::spawn(self.0.key("seats", "7").run(async move |_| Ok::<_, ()>(frees.count())));
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_that_a_cancelled_step_starts_is_not_recorded_beside_that_step() {
    let store = Arc::new(MemoryStore::new());
    let frees = Runs::default();
    let own = frees.clone();
    let handler = async move |attempt: Attempt| {
        let reserve = attempt.step("reserve", async |_| {
            let _reservation = Reservation(Once::new(MemoryStore::new()), own);
            std::future::pending::<Result<(), ()>>().await
        });
        timeout(MINUTE, reserve).await.unwrap_err();
        sleep(MINUTE).await;
        FAILED
    };
    assert_eq!((send(&resumable(store.clone()), handler).await, frees.total()), ([500], 1));
    assert_eq!(Vec::from_iter(stored_steps(&store).await.iter().map(|step| step.name())), ["reserve"]);
}
