//! The response matches what really happens: calls that were never sent, unsaved business errors, and released keys.

use std::future::pending;

use futures_util::future::{FutureExt, join, try_join};
use tokio::time::timeout;
use tower_idempotency::{
    OnAbandoned,
    testing::{Fault, Faulty, Operation},
};

use crate::engine::harness::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Call {
    Refused,
    /// The same, and the handler says so only after the step has returned.
    RefusedLater,
    ReplyLost,
}

/// Makes these calls one after another in each attempt, and later charges and succeeds.
async fn charge(attempt: Attempt, attempts: &[&[Call]], runs: Runs, charges: Runs) -> Reply {
    let Some(calls) = attempts.get(runs.count() - 1) else {
        return step(&attempt, "charge", &charges).await.and(CREATED);
    };
    let mut last = CREATED;
    for call in *calls {
        let work = async |_| {
            if *call == Call::Refused {
                attempt.retract_step("charge");
            }
            Err::<(), _>(StatusCode::SERVICE_UNAVAILABLE)
        };
        last = attempt.step("charge", work).await.and(CREATED);
        if *call != Call::ReplyLost {
            attempt.retract_step("charge");
        }
    }
    last
}

#[tokio::test(start_paused = true)]
async fn no_recovery_begins_a_call_that_was_never_sent_unless_an_earlier_one_may_have_arrived() {
    use Call::*;
    let cases: [(&[&[Call]], usize); 7] = [
        (&[&[Refused]], 0),
        (&[&[RefusedLater]], 0),
        (&[&[Refused, RefusedLater], &[Refused]], 0),
        (&[&[ReplyLost, Refused]], 1),
        (&[&[Refused, ReplyLost]], 1),
        (&[&[ReplyLost], &[Refused]], 1),
        (&[&[Refused], &[ReplyLost]], 1),
    ];
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        for (attempts, expected) in cases {
            let (runs, charges) = (Runs::default(), Runs::default());
            let own = charges.clone();
            let fulfil = move |attempt, ()| charge(attempt, attempts, runs, own);
            let layer = set_up(IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into())));
            let layer = layer.recover_from("order", fulfil.clone());
            let handler = async move |attempt: Attempt| {
                attempt.decide("order", async || Ok(())).await?;
                fulfil(attempt, ()).await
            };
            for _ in attempts {
                assert_eq!(send(&layer, handler.clone()).await, [503]);
            }
            sleep(60 * MINUTE).await;
            assert_eq!(charges.total(), expected, "{attempts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_is_dropped_or_succeeds_cannot_be_retracted() {
    for is_dropped in [false, true] {
        let layer = in_memory();
        let handler = async move |attempt: Attempt| {
            let work = async |_| {
                attempt.retract_step("charge");
                sleep(MINUTE).await;
                Ok::<_, ()>(())
            };
            drop(timeout(if is_dropped { MINUTE / 2 } else { 2 * MINUTE }, attempt.step("charge", work)).await);
            attempt.retract_step("charge");
            FAILED
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([500], "interrupted"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_retracted_call_is_announced_again_before_it_is_sent() {
    let store = Arc::new(MemoryStore::new());
    let own = store.clone();
    let handler = async move |attempt: Attempt| {
        step(&attempt, "customer", &Runs::default()).await?;
        if !attempt.is_rerun() {
            return failing(&attempt, "charge", 503).await.inspect_err(|_| attempt.retract_step("charge")).and(FAILED);
        }
        assert!(!stored_steps(&own).await[1].may_have_taken_effect());
        let is_announced = async |_| Ok(stored_steps(&own).await[1].may_have_taken_effect());
        assert!(attempt.step("charge", is_announced).await?);
        CREATED
    };
    assert_eq!(send(&resumable(store), handler).await, [503, 201]);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_was_never_sent_does_not_begin_after_another_attempt_has_taken_another_path() {
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let bookings = Runs::default();
        let own = bookings.clone();
        let handler = async move |attempt: Attempt| {
            step(&attempt, "charge", &Runs::default()).await?;
            match attempt.number() {
                1 => failing(&attempt, "book", 503).await.inspect_err(|_| attempt.retract_step("book")).and(CREATED),
                2 => failing(&attempt, "refund", 504).await.and(CREATED),
                _ => step(&attempt, "book", &own).await.and(CREATED),
            }
        };
        let layer = set_up(IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into())));
        assert_eq!((send(&layer, handler).await, bookings.total()), ([503, 504, 500], 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_is_not_sent_as_final_if_a_recovery_could_contradict_it() {
    // What the response rests on, and what the client gets in a resumable and in a recommended layer.
    for (reason, code, expected) in [
        ("a step", 402, [402, 503]),
        ("a decision", 409, [503, 503]),
        ("a decision", 200, [503, 200]),
        ("a step", 201, [201; 2]),
    ] {
        for (set_up, expected) in [IdempotencyLayer::resumable, IdempotencyLayer::recommended].into_iter().zip(expected)
        {
            let store = Arc::new(Faulty::new(MemoryStore::new()));
            store.fail_all(Operation::Complete, Fault::BeforeEffect);
            let handler = async move |attempt: Attempt| {
                step(&attempt, "reserve", &Runs::default()).await?;
                if reason == "a decision" {
                    attempt.decide("is sold out", async || Ok(true)).await?;
                }
                Reply::Ok(status(code))
            };
            let layer = set_up(IdempotencyLayer::new(store).scope(|_| Some("tenant".into())));
            assert_eq!(send(&layer, handler).await, [expected], "{code} after {reason}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_an_unsent_call_is_final_only_once_the_key_is_free() {
    for (fails, expected) in [(false, 422), (true, 503)] {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        if fails {
            store.fail_all(Operation::Release, Fault::BeforeEffect);
        }
        let handler =
            async |attempt| failing(&attempt, "charge", 422).await.inspect_err(|_| attempt.retract_step("charge"));
        assert_eq!(send(&resumable(store), handler).await, [expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_on_which_nothing_depends_is_made_anew() {
    for ending in ["a 503", "the time limit", "a step that finishes beside it"] {
        let polls = Runs::default();
        let handler = async move |attempt: Attempt| {
            let charge = attempt.step("charge", |_| sleep(MINUTE / 60).map(Ok::<_, StatusCode>));
            let settled = attempt.decide("settled", || sleep(MINUTE / 120).map(|()| Ok(polls.count() > 1)));
            let (charged, is_settled) = match ending {
                "a step that finishes beside it" => join(charge, settled).await,
                _ => (charge.await, settled.await),
            };
            match charged.and(is_settled)? {
                true => step(&attempt, "ship", &Runs::default()).await.and(CREATED),
                false if ending == "the time limit" => pending().await,
                false => Ok(StatusCode::SERVICE_UNAVAILABLE),
            }
        };
        assert_eq!(send(&in_memory(), handler).await, [503, 201], "{ending}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_within_a_step_is_saved_before_that_step_acts_on_it() {
    let store = Arc::new(MemoryStore::new());
    let own = store.clone();
    let handler = async move |attempt: Attempt| {
        let charge = async |_| {
            attempt.decide("price", async || Ok::<_, StatusCode>(1999)).await.unwrap();
            assert_eq!(stored_steps(&own).await[1].result(), Some("1999"));
            Ok(())
        };
        attempt.step("charge", charge).await.and(CREATED)
    };
    assert_eq!(send(&resumable(store), handler).await, [201]);
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_is_dropped_while_it_reads_has_had_no_effect() {
    for set_up in [std::convert::identity, IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let layer = set_up(IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into())));
        let handler = async |attempt: Attempt| {
            let price = attempt.decide("price", pending::<Result<u32, StatusCode>>);
            try_join(price, attempt.decide("show", async || Err::<(), _>(StatusCode::NOT_FOUND))).await.and(CREATED)
        };
        assert_eq!(send(&layer, handler).await, [404, 404]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_called_nothing_leaves_its_key_free_under_refuse() {
    for trouble in [Some(Fault::HangBefore), Some(Fault::HangAfter), None] {
        let (store, runs, payouts) = (Arc::new(Faulty::new(MemoryStore::new())), Runs::default(), Runs::default());
        trouble.inspect(|fault| store.fail_next(Operation::Renew, *fault));
        let own = payouts.clone();
        let handler = async move |attempt: Attempt| {
            let hangs = trouble.is_none() && runs.count() == 1;
            attempt.decide("order", async || if hangs { pending().await } else { Ok(()) }).await?;
            step(&attempt, "payout", &own).await.and(CREATED)
        };
        let layer = resumable(store).on_abandoned(OnAbandoned::Refuse);
        assert_eq!((send(&layer, handler).await, payouts.total()), ([503, 201], 1), "{trouble:?}");
    }
}
