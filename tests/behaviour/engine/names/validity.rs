//! Each step of a key needs a valid and unique name.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn a_name_has_1_to_255_bytes() {
    for (length, is_valid) in [(0, false), (1, true), (255, true), (256, false)] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            let charges = Runs::default();
            let charged = step(&attempt, &"n".repeat(length), &charges).await;
            assert_eq!((matches!(charged, Err(StepError::Changed(_))), charges.total()), (!is_valid, is_valid.into()));
            charged.and(CREATED)
        };
        assert_eq!(send(&in_memory(), handler).await == [201], is_valid, "{length}");
        assert_eq!(log.events("step_rejected", &[]).is_empty(), is_valid);
    }
}

#[tokio::test(start_paused = true)]
async fn of_concurrent_calls_with_one_name_the_first_runs_and_all_others_are_rejected() {
    let handler = async |attempt: Attempt| {
        let charges = Runs::default();
        let results = join_all([0; 3].map(|_| step(&attempt, "charge", &charges))).await;
        assert!(matches!(results[..], [Ok(1), Err(StepError::Changed(_)), Err(StepError::Changed(_))]), "{results:?}");
        assert_eq!(charges.total(), 1);
        CREATED
    };
    assert_eq!(send(&in_memory(), handler).await, [503]);
}

#[tokio::test(start_paused = true)]
async fn a_name_that_is_too_long_leaves_nothing_that_blocks_the_corrected_handler() {
    let name = "n".repeat(256);
    let report = format!("ran a, {name} got Changed, 500");
    for mode in [PLAIN, RECOMMENDED, RESUMABLE] {
        for first in [format!("step a; try {{ step {name} }}; crash"), format!("step a; step {name}")] {
            check(mode, &[(&first, &report), ("step a; step b", "ran b, 201")]).await;
        }
    }
}
