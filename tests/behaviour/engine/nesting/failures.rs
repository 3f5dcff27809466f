//! What a failure of a nested `Once`, or of the work around it, means for the outer response and its retry.

use std::future::pending;

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn after_a_nested_error_an_outcome_function_sees_a_5xx_as_an_interruption() {
    for (code, expected) in [(409, Outcome::NothingDone), (504, Outcome::Interrupted)] {
        let layer = in_memory().outcome(move |head| {
            assert_eq!(Outcome::of(head), expected);
            expected
        });
        let seat = Once::new(MemoryStore::new()).key("seats", "7");
        let handler = async move |_| seat.run(async |_| Err::<(), _>("taken")).await.map(drop).or(Err(status(code)));
        assert_eq!(send(&layer, handler).await, [code]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_result_that_follows_a_cancelled_step_outlasts_its_key_if_the_outer_work_fails() {
    let layer = in_memory();
    let payout = Once::new(MemoryStore::new()).key("payouts", "anna");
    let payouts = Runs::default();
    let own = payouts.clone();
    let handler = async move |attempt: Attempt| {
        let ran = payout.run(async move |nested| {
            timeout(MINUTE, nested.step("notify", |_| pending::<Result<(), ()>>())).await.unwrap_err();
            Ok::<_, ()>(own.count())
        });
        ran.await.unwrap();
        if attempt.is_rerun() { CREATED } else { FAILED }
    };
    assert_eq!(send(&layer, handler.clone()).await, [500]);
    advance(48 * 60 * MINUTE).await;
    assert_eq!((send(&layer, handler).await, payouts.total()), ([201], 1));
}

#[tokio::test(start_paused = true)]
async fn after_nested_runs_that_have_released_their_keys_any_error_releases_the_outer_key() {
    for (seats, code) in [(1, 500), (2, 500), (2, 409)] {
        let layer = in_memory();
        let once = Once::new(MemoryStore::new()).resumable();
        let handler = async move |_| {
            for seat in 0..seats {
                once.key_from("seats", seat).run(async |_| Err::<(), _>("taken")).await.unwrap_err();
            }
            status(code)
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([code], "free"), "{seats} seats");
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_result_that_is_not_stored_neither_blocks_the_response_nor_hides_an_unresolved_step() {
    // JSON cannot represent NaN, so the caller gets `Unreadable` in place of that result.
    for (rate, has_payout) in [(1.5, false), (1.5, true), (f64::NAN, false), (f64::NAN, true)] {
        let layer = in_memory();
        let once = Once::new(MemoryStore::new()).resumable();
        let handler = async move |_| {
            if has_payout {
                once.key("payouts", "anna").run(async |own| failing(&own, "pay", 504).await).await.unwrap_err();
            }
            // After a failed decision, a result releases its key.
            let quote = once
                .key("rates", "EUR")
                .run(async move |own| own.decide("rate", async || Err::<f64, _>(())).await.or(Ok::<_, ()>(rate)));
            assert_eq!(quote.await.is_ok(), rate.is_finite());
            status(402)
        };
        let expected = if has_payout { ([503], "interrupted") } else { ([402], "stored") };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), expected, "{rate}, payout: {has_payout}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_once_makes_the_work_half_done_so_its_decision_holds() {
    for (is_in_step, retries, code) in [(false, true, 500), (false, false, 500), (false, true, 404), (true, false, 500)]
    {
        let (store, calls, plans) = (Arc::new(MemoryStore::new()), Runs::default(), Runs::default());
        let (once, own) = (Once::new(store.clone()).resumable(), calls.clone());
        let fulfil = async move |attempt: Attempt, plan: usize| {
            let pay_all = async {
                for person in 0..3 {
                    let calls = own.clone();
                    let bank = async move |_| if calls.count() == 2 { Err("down") } else { Ok(()) };
                    let payout = once.key("payouts", format!("{plan}-{person}"));
                    payout.run(async move |inner| inner.step("pay", bank).await).await.map_err(|_| status(code))?;
                }
                Ok(())
            };
            if is_in_step {
                attempt.step("pay all", |_| pay_all).await
            } else {
                pay_all.await.map_err(StepError::Failed)
            }
            .and(CREATED)
        };
        let layer = resumable(store).recover_from("payroll", fulfil.clone());
        let handler = async move |attempt: Attempt| {
            let plan = attempt.decide("payroll", async || Ok(plans.count())).await?;
            fulfil(attempt, plan).await
        };
        assert_eq!(send(&layer, handler.clone()).await, [if code == 404 { 503 } else { 500 }]);
        sleep(if retries { MINUTE } else { 60 * MINUTE }).await;
        assert_eq!(fate(&layer).await, if retries { "interrupted" } else { "stored" });
        assert_eq!((send(&layer, handler).await, calls.total()), ([201], 4));
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_once_that_has_done_nothing_leaves_the_key_free() {
    let (layer, once) = (in_memory(), Once::new(MemoryStore::new()).resumable());
    let handler = async move |_| {
        once.key("seats", "7")
            .run(async |_| Err::<(), _>("sold out"))
            .await
            .map_or(StatusCode::CONFLICT, |_| status(201))
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([409], "free"));
}

#[tokio::test(start_paused = true)]
async fn the_business_error_of_a_nested_once_without_steps_reaches_the_client() {
    for (seats, code, expected) in [(0, 409, "free"), (1, 409, "stored"), (0, 504, "interrupted")] {
        let (layer, once) = (in_memory(), Once::new(MemoryStore::new()));
        let handler = async move |_| {
            for seat in 0..2 {
                let reserved = if seat < seats { Ok(()) } else { Err("sold out") };
                if once.key("seats", seat.to_string()).run(async move |_| reserved).await.is_err() {
                    return status(code);
                }
            }
            StatusCode::CREATED
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([code], expected));
    }
}

#[tokio::test(start_paused = true)]
async fn once_returns_the_business_error_of_a_nested_once_without_steps() {
    let (outer, inner) = (Once::new(MemoryStore::new()).resumable(), Once::new(MemoryStore::new()));
    for _ in 0..2 {
        let inner = inner.clone();
        let ran = outer.key("orders", "k").run(async move |attempt| {
            let reserved = inner.key("seats", "7").run(async |_| Err::<(), _>("sold out")).await;
            reserved.map(drop).map_err(|_| attempt.number())
        });
        assert!(matches!(ran.nothing_done_if(|_| true).await, Err(OnceError::Failed(1))));
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_without_a_side_effect_releases_the_key_only_if_no_other_has_run() {
    let scenario = || Scenario::new(RESUMABLE).with_once(Once::new(MemoryStore::new()).resumable());
    scenario().check(&[("try { once b { fail } }; respond 402", "ran b, 402"), ("", "201")]).await;
    scenario().check(&[("once a; try { once b { fail } }; respond 402", "ran a, ran b, 402"), ("", "402")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_nested_run_is_stored_if_that_run_has_finished_steps_and_nothing_can_resume_it() {
    check(RESUMABLE, &[("once anna { step hold; respond 402 }", "ran anna, ran hold, 402"), ("", "402")]).await;
    check(RESUMABLE, &[("once anna { respond 402 }", "ran anna, 402"), ("", "201")]).await;
    check(RESUMABLE, &[("once anna { step hold { respond 402 } }", "ran anna, ran hold, 503")]).await;
    check(RESUMABLE, &[("try { once anna { fail } }", "ran anna, 201"), ("fail", "201")]).await;
    let scenario =
        Scenario::new(RESUMABLE).with_once(Once::new(MemoryStore::new()).recover("payouts", async |_| Ok(())));
    scenario.check(&[("once anna { step hold; respond 402 }", "ran anna, ran hold, 503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_finished_nested_run_is_replayed_if_an_outage_has_lost_the_result_of_the_step_around_it() {
    let first = ("step pay { once anna; store is down }", "ran pay, ran anna, pay got Store, 500");
    let retry = ("step pay { once anna }", "ran pay, 201");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[first, retry]).await;
    }
}
