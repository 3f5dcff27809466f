//! A step that has failed in the store blocks no later step, so the layer warns when one starts.

use tower_idempotency::testing::{Fault, Faulty, Operation};

use super::app::*;

/// Lets the store fail for the step `book`, before or after its work, and then calls `next`. Returns the response's
/// status, how often `next` has run, and the number of warnings.
async fn after_store_error(has_worked: bool, next: &'static str, how: &'static str) -> (u16, usize, usize) {
    let (log, _guard) = Log::start();
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = resumable(store.clone());
    let runs = Runs::default();
    let own = runs.clone();
    let handler = async move |attempt: Attempt| {
        let break_store = || store.fail_all(Operation::Renew, Fault::BeforeEffect);
        if !has_worked {
            break_store();
        }
        let book = async |_| {
            break_store();
            Ok::<_, StatusCode>(())
        };
        let booked = if how == "items" { attempt.item("book", book).await } else { attempt.step("book", book).await };
        assert!(matches!(booked, Err(StepError::Store(_))), "{booked:?}");
        store.heal();
        if how == "skipped" {
            attempt.skip_step("book");
        }
        let work = async |_| Ok(_ = own.count());
        if how == "items" { attempt.item(next, work).await } else { attempt.step(next, work).await }.and(CREATED)
    };
    let [status] = send(&layer, handler).await;
    (status, runs.total(), log.events("step_overtaken", &["WARN", "step=\"book\"", &id("k").key_hash()]).len())
}

#[tokio::test(start_paused = true)]
async fn a_step_after_an_ignored_store_error_runs_with_a_warning() {
    for has_worked in [false, true] {
        assert_eq!(after_store_error(has_worked, "refund", "ignored").await, (503, 1, 1), "{has_worked}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeat_another_item_and_a_step_after_an_optional_one_get_no_warning() {
    for (next, how, status) in [("book", "ignored", 201), ("refund", "items", 503), ("refund", "skipped", 201)] {
        assert_eq!(after_store_error(false, next, how).await, (status, 1, 0), "{next}, {how}");
    }
}
