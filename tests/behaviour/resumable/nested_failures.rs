//! What a nested `Once` that releases its key or loses its store means for the outer work.

use tower_idempotency::{
    OnOutage,
    testing::{Fault, Faulty, Operation},
};

use super::app::*;

#[tokio::test(start_paused = true)]
async fn a_nested_run_that_fails_open_starts_only_after_the_outer_work_has_recorded_it() {
    for (is_outer_store_down, expected, payouts_made) in [(false, "interrupted", 1), (true, "free", 0)] {
        let [outer, nested] = [(); 2].map(|()| Arc::new(Faulty::new(MemoryStore::new())));
        nested.fail_all(Operation::Claim, Fault::BeforeEffect);
        if is_outer_store_down {
            outer.fail_all(Operation::Renew, Fault::BeforeEffect);
        }
        let layer = resumable(outer);
        let payout = Once::new(nested).on_outage(OnOutage::Proceed).key("payouts", "anna");
        let payouts = Runs::default();
        let own = payouts.clone();
        let handler = async move |_| {
            let ran = payout.run(async move |_| Ok::<_, ()>(own.count())).await;
            assert_eq!(matches!(ran, Err(OnceError::Refused(Rejection::StoreUnavailable))), is_outer_store_down);
            FAILED
        };
        assert_eq!(send(&layer, handler).await, [500]);
        assert_eq!((fate(&layer).await, payouts.total()), (expected, payouts_made));
    }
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
