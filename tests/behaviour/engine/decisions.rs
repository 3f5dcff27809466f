//! Later attempts reuse a decision's value, and a decision needs no extra write to the store.

use std::future::pending;

use futures_util::future::{join, try_join};
use support::fresh::KINDS;

use crate::engine::harness::*;

/// Reads a price that rises with each read, and charges it. The first charge loses its reply.
async fn buy(attempt: Attempt, reads: Runs) -> Result<String, StepError<StatusCode>> {
    let cents = attempt.decide("price", async || Ok(reads.count())).await?;
    let reply = if attempt.is_rerun() { Ok(cents) } else { Err(StatusCode::SERVICE_UNAVAILABLE) };
    attempt.step("charge", async |_| reply).await.map(|cents| cents.to_string())
}

#[tokio::test(start_paused = true)]
async fn a_decision_is_in_the_record_before_a_step_begins_in_every_set_up() {
    for set_up in [std::convert::identity, IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let store = Arc::new(MemoryStore::new());
        let layer = set_up(rerunning(store.clone()));
        let handler = async move |attempt: Attempt| {
            for (round, cents) in [("first", 5), ("second", 7)] {
                attempt.decide(&format!("{round} price"), async || Ok(cents)).await?;
                let saved =
                    async |_| Ok(stored_steps(&store).await.iter().rev().nth(1).unwrap().result().unwrap().into());
                let saved: String = attempt.step(&format!("{round} charge"), saved).await?;
                assert_eq!(saved, cents.to_string());
            }
            CREATED
        };
        assert_eq!(send(&layer, handler).await, [201]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_within_a_decision_is_saved_immediately_only_inside_a_step() {
    for is_in_step in [true, false] {
        let store = Arc::new(MemoryStore::new());
        let layer = resumable(store.clone());
        let handler = async move |attempt: Attempt| {
            step(&attempt, "customer", &Runs::default()).await.unwrap();
            let order = attempt.decide("order", async || {
                attempt.decide("price", async || Ok::<_, ()>(5)).await.unwrap();
                let is_saved = stored_steps(&store).await.iter().any(|step| step.result() == Some("5"));
                Ok::<_, ()>(is_saved)
            });
            let is_saved = if is_in_step { attempt.step("pay", |_| order).await.ok() } else { order.await.ok() };
            assert_eq!(is_saved, Some(is_in_step));
        };
        assert_eq!(send(&layer, handler).await, [200]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_charges_the_first_price() {
    let reads = Runs::default();
    let own = reads.clone();
    assert_eq!(send(&in_memory(), async move |attempt| buy(attempt, own).await).await, [503, 200]);
    assert_eq!(reads.total(), 1);
}

#[tokio::test]
async fn the_retry_charges_the_first_price_on_stores_without_receipts() {
    for kind in KINDS.iter().filter(|kind| ["wrapped", "redis"].contains(kind)) {
        let (layer, reads) = (resumable(Fresh::of(kind)), Runs::default());
        let (layer, own) = (layer.store_timeout(MINUTE), reads.clone());
        assert_eq!((send(&layer, async move |attempt| buy(attempt, own).await).await, reads.total()), ([503, 200], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn decisions_cost_no_call_of_the_store() {
    let calls = async |decisions: usize, has_step: bool| {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        let handler = async move |attempt: Attempt| {
            for number in 0..decisions {
                attempt.decide(&number.to_string(), async || Ok(number)).await?;
            }
            if has_step { step(&attempt, "charge", &Runs::default()).await.and(CREATED) } else { CREATED }
        };
        assert_eq!(send(&resumable(store.clone()).without_search(), handler).await, [201]);
        [Operation::Claim, Operation::Renew, Operation::Lookup, Operation::Complete].map(|call| store.calls(call))
    };
    assert_eq!([calls(0, false).await, calls(10, false).await], [[1, 0, 0, 1]; 2]);
    assert_eq!([calls(0, true).await, calls(10, true).await], [[1, 2, 0, 1]; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_decision_alone_leaves_nothing_half_done_and_is_made_anew() {
    let (log, _guard) = Log::start();
    let (recoveries, reads) = (Runs::default(), Runs::default());
    let own = recoveries.clone();
    let layer = in_memory().recover_from("price", async move |_, _: usize| own.count().to_string());
    let own = reads.clone();
    let handler = async move |attempt: Attempt| {
        attempt.decide("price", async || Ok::<_, ()>(own.count())).await.unwrap();
        (StatusCode::BAD_GATEWAY, Outcome::Interrupted)
    };
    assert_eq!(send(&layer, handler).await, [502, 502]);
    sleep(120 * MINUTE).await;
    assert_eq!((recoveries.total(), reads.total()), (0, 2));
    for code in ["steps_overdue", "commits_overdue"] {
        assert_eq!(log.events(code, &[]), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_decision_of_a_recovery_is_saved_without_a_later_step_if_an_earlier_step_has_run() {
    let layer = in_memory().recover_from("order", async |_, code: u16| status(code));
    let handler = async |attempt: Attempt| {
        step(&attempt, "customer", &Runs::default()).await?;
        attempt.decide("order", async || Ok(201)).await.and(FAILED)
    };
    assert_eq!(send(&layer, handler).await, [500]);
    sleep(7 * MINUTE).await;
    assert_eq!(send(&layer, handler).await, [201]);
}

#[tokio::test(start_paused = true)]
async fn a_later_attempt_may_leave_a_decision_out_or_add_one() {
    let handler = async |attempt: Attempt| {
        attempt.decide(if attempt.is_rerun() { "new" } else { "old" }, async || Ok(())).await?;
        step(&attempt, "charge", &Runs::default()).await?;
        if attempt.is_rerun() { step(&attempt, "ship", &Runs::default()).await.and(CREATED) } else { FAILED }
    };
    assert_eq!(send(&in_memory(), handler).await, [500, 201]);
}

#[tokio::test(start_paused = true)]
async fn a_decision_takes_the_result_of_a_step_with_its_name() {
    let handler = async |attempt: Attempt| match attempt.number() {
        1 => attempt.step("order", async |_| Ok(202)).await.and(FAILED),
        _ => attempt.decide("order", async || Ok(200)).await.map(status),
    };
    assert_eq!(send(&in_memory(), handler).await, [500, 202]);
}

#[tokio::test(start_paused = true)]
async fn a_mistake_in_a_decision_says_its_cure_and_leaves_the_key_to_the_corrected_handler() {
    let layer = in_memory();
    let wrong = async |attempt: Attempt| {
        let lossy = attempt.decide("coupon", async || Ok::<_, String>(Some(()))).await.unwrap_err().to_string();
        assert!(["JSON", "another value", "type"].iter().all(|term| lossy.contains(term)), "{lossy}");
        attempt.decide("price", async || Ok::<_, String>(5)).await.unwrap();
        let twice = attempt.decide("price", async || Ok::<_, String>(5)).await.unwrap_err().to_string();
        assert!(twice.contains("two steps") && twice.contains("\"price\""), "{twice}");
        CREATED
    };
    assert_eq!(send(&layer, wrong).await, [503]);
    let corrected = async |attempt: Attempt| attempt.decide("price", async || Ok(5)).await.and(CREATED);
    assert_eq!(send(&layer, corrected).await, [201]);
}

#[tokio::test(start_paused = true)]
async fn a_late_run_does_not_act_on_a_decision_that_another_run_has_made_differently() {
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let store = Arc::new(MemoryStore::new());
        let layer = move |store| set_up(rerunning(store));
        let (own, charges) = (store.clone(), Runs::default());
        let own_charges = charges.clone();
        let late = async move |attempt: Attempt| {
            step(&attempt, "customer", &Runs::default()).await?;
            attempt.decide("price", async || Ok(5)).await?;
            end_lease_of(&own, &id("k")).await;
            let other = async |attempt: Attempt| {
                step(&attempt, "customer", &Runs::default()).await?;
                attempt.decide("price", async || Ok(7)).await?;
                failing(&attempt, "charge", 502).await
            };
            assert_eq!(send(&layer(own), other).await, [502]);
            step(&attempt, "charge", &own_charges).await.and(CREATED)
        };
        assert_eq!((send(&layer(store.clone()), late).await, charges.total()), ([503], 0));
        assert_eq!(stored_steps(&store).await[1].result(), Some("7"));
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
async fn a_list_that_the_store_rejects_never_loses_a_decision_to_let_a_step_start() {
    check(RECOMMENDED, &[("decide order { return too_large }; step a", "ran order, a got Store, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_a_crash_has_interrupted_may_be_omitted() {
    let first = ("join { decide price { sleep 2s }; do { step a; crash } }", "ran price, ran a, 500");
    check(RESUMABLE, &[first, ("step a; step b", "ran b, 201")]).await;
}
