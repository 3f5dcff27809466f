//! What a handler may repeat within one attempt, without using the name of a finished call again.

use crate::engine::harness::*;

/// What a handler repeats within the attempt after the inner step `label` has failed.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Repeats {
    Nothing,
    Inner,
    Outer,
}

/// Runs an outer step or item whose first inner step finishes, and whose second fails once. Returns the statuses of
/// three requests, and the number of charges.
async fn charge_and_label(is_item: bool, repeats: Repeats) -> ([u16; 3], usize) {
    let charges = Runs::default();
    let own = charges.clone();
    let labels = Runs::default();
    let handler = async move |attempt: Attempt| {
        let label = || step_or_item(&attempt, false, "label", async { (labels.count() > 1).then_some(()).ok_or(()) });
        let line = async || {
            step(&attempt, "charge", &own).await.map_err(drop)?;
            (label().await || repeats == Repeats::Inner && label().await).then_some(()).ok_or(())
        };
        let outer = || step_or_item(&attempt, is_item, "line", line());
        status(if outer().await || repeats == Repeats::Outer && outer().await { 201 } else { 502 })
    };
    (send(&in_memory(), handler).await, charges.total())
}

#[tokio::test(start_paused = true)]
async fn an_outer_call_finishes_if_its_error_is_passed_on_or_the_inner_step_is_repeated() {
    for is_item in [false, true] {
        assert_eq!(charge_and_label(is_item, Repeats::Nothing).await, ([502, 201, 201], 1), "{is_item}");
        assert_eq!(charge_and_label(is_item, Repeats::Inner).await, ([201; 3], 1), "{is_item}");
    }
}

#[tokio::test(start_paused = true)]
async fn repeating_an_outer_call_after_an_inner_step_has_finished_fails_every_retry() {
    for is_item in [false, true] {
        assert_eq!(charge_and_label(is_item, Repeats::Outer).await, ([502; 3], 1), "{is_item}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_finished_call_was_repeated_a_corrected_handler_fails_too_until_the_key_is_settled() {
    for (is_item, is_nested) in [(false, false), (false, true), (true, false), (true, true)] {
        let layer = in_memory();
        let holds = Runs::default();
        let handler = |tries: usize| {
            let holds = holds.clone();
            async move |attempt: Attempt| {
                let seat = async || {
                    let hold = step_or_item(&attempt, is_item, "hold", async { Ok(_ = holds.count()) });
                    let confirm = step_or_item(&attempt, is_item, "confirm", async {
                        attempt.is_rerun().then_some(()).ok_or(())
                    });
                    (hold.await && confirm.await).then_some(()).ok_or(())
                };
                for _ in 0..tries {
                    let is_seated = if is_nested {
                        step_or_item(&attempt, is_item, "seat", seat()).await
                    } else {
                        seat().await.is_ok()
                    };
                    if is_seated {
                        return status(201);
                    }
                }
                status(502)
            }
        };
        assert_eq!(send(&layer, handler(2)).await, [502]);
        assert_eq!(send(&layer, handler(1)).await, [502; 2], "{is_item}, {is_nested}");
        assert_eq!(layer.settle(&id("k"), &http::Response::default()).await.unwrap(), Settled::Done);
        assert_eq!((send(&layer, handler(1)).await, holds.total()), ([200], 1));
    }
}
