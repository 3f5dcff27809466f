//! A run of `Once` is nested in the work that created it, whichever task polls it.

use super::app::*;

#[tokio::test(start_paused = true)]
async fn a_spawned_run_keeps_the_decision_of_its_handler() {
    for waits in [true, false] {
        let (once, decisions, paid) = (Once::new(MemoryStore::new()), Runs::default(), Runs::default());
        let (own, layer) = (paid.clone(), in_memory());
        let handler = async move |attempt: Attempt| {
            let payout = attempt.decide("payout", async || Ok::<_, ()>(decisions.count())).await.unwrap();
            let task = tokio::spawn(once.key_from("payouts", payout).run(async move |_| Ok::<_, ()>(own.count())));
            if waits {
                task.await.unwrap().unwrap();
            }
            if attempt.is_rerun() { CREATED } else { FAILED }
        };
        for expected in [500, 201] {
            assert_eq!(send(&layer, handler.clone()).await, [expected], "waits: {waits}");
            sleep(MINUTE).await;
        }
        assert_eq!(paid.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn no_error_is_final_over_an_unresolved_step_of_a_spawned_run() {
    let once = Once::new(MemoryStore::new()).resumable();
    let handler = async move |_: Attempt| {
        let run = once.key("payouts", "anna").run(async |own| failing(&own, "pay", 504).await);
        assert!(tokio::spawn(run).await.unwrap().is_err());
        status(402)
    };
    assert_eq!(send(&in_memory(), handler).await, [503]);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_is_never_polled_leaves_the_key_free() {
    for code in [402, 500] {
        let (once, layer) = (Once::new(MemoryStore::new()), in_memory());
        let handler = async move |_: Attempt| {
            let _unused = once.key("payouts", "anna").run(async |_| Ok::<_, ()>(()));
            status(code)
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([code], "free"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_for_which_the_handler_does_not_wait_changes_no_response_and_still_runs() {
    for (code, lets_it_begin) in [(201, false), (201, true), (402, false), (402, true)] {
        let (store, notices) = (Arc::new(MemoryStore::new()), Runs::default());
        let (once, own) = (Once::new(store.clone()), notices.clone());
        let handler = async move |_: Attempt| {
            tokio::spawn(once.key("notices", "anna").run(async move |_| {
                sleep(MINUTE).await;
                Ok::<_, ()>(own.count())
            }));
            if lets_it_begin {
                sleep(MINUTE / 60).await;
            }
            status(code)
        };
        assert_eq!(send(&in_memory(), handler).await, [code]);
        sleep(2 * MINUTE).await;
        assert_eq!((notices.total(), store.len()), (1, 1));
    }
}
