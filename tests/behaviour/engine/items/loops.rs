//! Resumable work together with a nested `Once`, loops, races and optional calls.

use std::future::pending;

use futures_util::future::{Either, FutureExt, select};
use tokio::time::timeout;

use crate::engine::harness::*;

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
async fn an_item_that_replaced_a_failed_one_is_logged_if_the_retry_leaves_it_out() {
    for stops_at_success in [true, false] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            for card in ["visa", "amex"] {
                let reply = if card == "visa" && !attempt.is_rerun() { Err(()) } else { Ok(()) };
                if attempt.item(card, async |_| reply).await.is_ok() && stops_at_success {
                    break;
                }
            }
            CREATED
        };
        assert_eq!(send(&in_memory(), handler).await, [503, 201]);
        let warnings = log.events("step_left_out", &["WARN", "amex", "`step`", "`item`"]);
        assert_eq!(warnings.len(), usize::from(stops_at_success));
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_comes_back_to_an_unfinished_item_if_its_list_is_a_decision_and_is_logged_if_not() {
    for is_decided in [true, false] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            let open = async || Ok(if attempt.is_rerun() { vec![2] } else { vec![1, 2] });
            for line in if is_decided { attempt.decide("lines", open).await? } else { open().await.unwrap() } {
                let reply = if attempt.is_rerun() { Ok(()) } else { Err(StatusCode::GATEWAY_TIMEOUT) };
                attempt.item(&format!("refund {line}"), async |_| reply).await?;
            }
            CREATED
        };
        assert_eq!(send(&in_memory(), handler).await, [504, if is_decided { 201 } else { 503 }]);
        assert_eq!(log.events("step_not_replayed", &["WARN", "refund 1", "`decide`"]).is_empty(), is_decided);
        assert_eq!(log.events("step_left_out", &[]), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_step_only_the_first_item_of_a_loop_waits_for_its_repeat() {
    let handler = async |attempt: Attempt| {
        failing(&attempt, "charge", 502).await.unwrap_err();
        for line in 0..100 {
            attempt.item(&format!("mail {line}"), async |_| Ok::<_, ()>(())).await.unwrap_err();
        }
        FAILED
    };
    assert_eq!(timeout(MINUTE / 6, send(&in_memory(), handler)).await, Ok([500]));
}

#[tokio::test(start_paused = true)]
async fn a_race_of_two_steps_has_the_same_winner_in_each_attempt() {
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let handler = async |attempt: Attempt| {
            let reserve = async |name, code, minutes| {
                attempt.step(name, |_| sleep(minutes * MINUTE).map(Ok::<_, ()>)).await.map(|()| code).unwrap()
            };
            let (north, south) = (Box::pin(reserve("north", 201, 3)), Box::pin(reserve("south", 202, 1)));
            let (Either::Left((winner, loser)) | Either::Right((winner, loser))) = select(north, south).await;
            loser.await;
            if attempt.is_rerun() { status(winner) } else { status(winner + 300) }
        };
        let layer = set_up(IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into())));
        assert_eq!(send(&layer, handler).await, [502, 202]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_optional_call_may_be_skipped_before_or_after_it_fails_or_hangs() {
    for (skips_before, hangs) in [(false, false), (false, true), (true, false), (true, true)] {
        let layer = in_memory();
        let handler = async move |attempt: Attempt| {
            if skips_before {
                attempt.skip_step("mail");
            }
            let mail = attempt.step("mail", async |_| if hangs { pending().await } else { Err::<(), _>(()) });
            drop(timeout(MINUTE, mail).await);
            if !skips_before {
                attempt.skip_step("mail");
            }
            step(&attempt, "declined", &Runs::default()).await.and(Ok(StatusCode::PAYMENT_REQUIRED))
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([402], "stored"), "{skips_before}, {hangs}");
    }
}
