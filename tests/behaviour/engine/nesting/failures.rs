//! Failures around a nested `Once`: of its work, of the outer work, and of either store.

use std::future::pending;

use tokio::time::timeout;
use tower_idempotency::{
    OnOutage,
    testing::{Fault, Faulty, Operation},
};

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn a_nested_run_starts_only_after_the_outer_work_has_recorded_it_even_if_it_fails_open() {
    for (is_outer_down, is_nested_down) in [(false, true), (true, false), (true, true)] {
        let [outer, nested] = [(); 2].map(|()| Arc::new(Faulty::new(MemoryStore::new())));
        if is_outer_down {
            outer.fail_all(Operation::Renew, Fault::BeforeEffect);
        }
        if is_nested_down {
            nested.fail_all(Operation::Claim, Fault::BeforeEffect);
        }
        let layer = resumable(outer);
        let payout = Once::new(nested.clone()).on_outage(OnOutage::Proceed).key("payouts", "anna");
        let payouts = Runs::default();
        let own = payouts.clone();
        let handler = async move |_| {
            let ran = payout.run(async move |_| Ok::<_, ()>(own.count())).await;
            assert_eq!(matches!(ran, Err(OnceError::Refused(Rejection::StoreUnavailable))), is_outer_down);
            FAILED
        };
        assert_eq!(send(&layer, handler).await, [500]);
        let expected = if is_outer_down { ("free", 0) } else { ("interrupted", 1) };
        assert_eq!((fate(&layer).await, payouts.total()), expected);
        assert_eq!(nested.inner().len(), 0, "the nested key is not blocked");
    }
}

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
