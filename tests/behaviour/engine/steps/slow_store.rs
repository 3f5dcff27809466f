//! A step starts only while its run holds the lease, and returns only when its result cannot be lost.

use futures_util::future::join;
use tokio::sync::mpsc::unbounded_channel;

use crate::engine::harness::*;

fn faulty() -> Arc<Faulty<MemoryStore>> {
    Arc::new(Faulty::new(MemoryStore::new()))
}

#[tokio::test(start_paused = true)]
async fn a_step_waits_for_its_lease_for_at_most_the_store_timeout() {
    for (is_slow_for, expected) in [(9 * SECOND / 2, (201, 1)), (MINUTE, (503, 0))] {
        let store = faulty();
        let layer = resumable(store.clone()).lease(SECOND).store_timeout(5 * SECOND);
        // Each reply arrives after the lease that it confirms has ended.
        store.fail_all(Operation::Renew, Fault::DelayAfter(2 * SECOND));
        tokio::spawn(async move {
            sleep(is_slow_for).await;
            store.heal();
        });
        let charges = Runs::default();
        let own = charges.clone();
        let [status] = send(&layer, async move |attempt| step(&attempt, "charge", &own).await.and(CREATED)).await;
        assert_eq!((status, charges.total()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_spawned_step_does_not_start_if_the_run_ends_while_its_intent_is_written() {
    let store = faulty();
    store.fail_next(Operation::Renew, Fault::DelayAfter(2 * SECOND));
    let (results, mut result) = unbounded_channel();
    let charges = Runs::default();
    let own = charges.clone();
    let handler = async move |attempt: Attempt| {
        tokio::spawn(async move { results.send(step(&attempt, "charge", &own).await) });
        sleep(SECOND).await;
        FAILED
    };
    assert_eq!(send(&resumable(store), handler).await, [500]);
    let result = timeout(MINUTE, result.recv()).await.unwrap();
    assert!(matches!(result, Some(Err(StepError::Lost))), "{result:?}");
    assert_eq!(charges.total(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_step_fails_if_an_earlier_write_that_has_timed_out_could_still_erase_its_result() {
    for (fault, is_safe) in [(Fault::BeforeEffect, true), (Fault::HangBefore, false)] {
        let store = faulty();
        let layer = resumable(store.clone());
        let handler = async move |attempt: Attempt| {
            let hotel = attempt.step("hotel", async |_| {
                sleep(SECOND).await;
                store.fail_next(Operation::Renew, fault);
                Ok::<_, StatusCode>(())
            });
            let flight = attempt.step("flight", async |_| {
                sleep(2 * SECOND).await;
                Ok(())
            });
            let (_, flight) = join(hotel, flight).await;
            assert_eq!(matches!(flight, Err(StepError::Store(_))), !is_safe, "{flight:?}");
            flight.and(CREATED)
        };
        assert_eq!(send(&layer, handler).await, [if is_safe { 201 } else { 503 }]);
    }
}

#[tokio::test(start_paused = true)]
async fn no_step_starts_after_a_write_of_the_steps_has_timed_out() {
    for (fault, expected) in [(Fault::BeforeEffect, 1), (Fault::HangBefore, 0)] {
        let store = faulty();
        let layer = resumable(store.clone());
        let charges = Runs::default();
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            let mail = async |_| {
                store.fail_next(Operation::Renew, fault);
                Ok::<_, ()>(())
            };
            attempt.skip_step("mail");
            drop(attempt.step("mail", mail).await);
            step(&attempt, "charge", &own).await.and(CREATED)
        };
        assert_eq!((send(&layer, handler).await == [201], charges.total()), (expected == 1, expected));
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_steps_share_the_write_of_their_intents() {
    let store = faulty();
    let layer = resumable(store.clone());
    let handler = async move |attempt: Attempt| {
        let call = async |_| {
            sleep(SECOND).await;
            Err::<(), _>(store.calls(Operation::Renew))
        };
        let (hotel, flight) = join(attempt.step("hotel", call), attempt.step("flight", call)).await;
        assert!(matches!((hotel, flight), (Err(StepError::Failed(1)), Err(StepError::Failed(1)))));
        FAILED
    };
    assert_eq!(send(&layer, handler).await, [500]);
}

#[tokio::test(start_paused = true)]
async fn no_step_starts_after_the_lease_has_ended() {
    let store = Arc::new(MemoryStore::new());
    let cut_off = Faulty::new(Arc::clone(&store));
    cut_off.fail_all(Operation::Renew, Fault::BeforeEffect);
    let charges = Runs::default();
    let charge_after = |seconds| {
        let charges = charges.clone();
        async move |attempt: Attempt| {
            sleep(Duration::from_secs(seconds)).await;
            attempt.step("charge", async move |_| Ok::<_, ()>(charges.count())).await
        }
    };
    let slow = tokio::spawn(Once::new(cut_off).lease(Duration::from_secs(3)).key("shop", "k").run(charge_after(10)));
    sleep(Duration::from_secs(5)).await;
    assert_eq!(Once::new(store).key("shop", "k").run(charge_after(0)).await.unwrap().into_result(), 1);
    let _ = slow.await.unwrap();
    assert_eq!(charges.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_result_is_returned_that_a_write_which_has_timed_out_could_still_erase() {
    let timed_out = "join { step b { sleep 7s }; step a { sleep 1s; store hangs on next renew } }";
    let failed = "join { step b { sleep 7s }; step a { sleep 1s; store fails next renew } }";
    check(PLAIN, &[(timed_out, "ran b, ran a, a got Store, b got Store, 500")]).await;
    check(PLAIN, &[(failed, "ran b, ran a, 201")]).await;
}
