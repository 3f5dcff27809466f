//! `StepError::Store`, `BadResult` and `Changed` may block no later step. So the layer warns when one starts, and the
//! guide's refund passes those errors on.

use std::{collections::BTreeSet, sync::Mutex};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::engine::harness::*;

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

#[derive(Serialize, Deserialize)]
struct SoldOut;

/// What the closures of the two steps return.
type Booking<Seat> = Result<Result<Seat, SoldOut>, StatusCode>;
type Refund = Result<(), StatusCode>;

/// How the booking of the first attempt ends.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Trouble {
    SoldOut,
    OwnError,
    StoreBefore,
    StoreAfter,
    BadResult,
    /// The run is interrupted, and a deployment changes the type of the result.
    Changed,
}

/// The body is the text of `docs/handlers.md`.
async fn book_or_refund<
    Seat: Serialize + DeserializeOwned,
    B: Future<Output = Booking<Seat>>,
    R: Future<Output = Refund>,
>(
    attempt: &Attempt,
    book_seat: impl FnOnce(String) -> B,
    refund_charge: impl FnOnce(String) -> R,
) -> Reply {
    match attempt.step("book", book_seat).await {
        Ok(Ok(_seat)) => Ok(StatusCode::CREATED),
        // This business error is saved, so no later attempt can book the seat.
        Ok(Err(SoldOut)) => {
            attempt.step("refund", refund_charge).await?;
            Ok(StatusCode::GONE)
        }
        // The seat may be booked, or a retry may book it, so do not refund.
        Err(error) => Err(error),
    }
}

/// Books with that match, or else refunds after any error.
async fn book<Seat: Serialize + DeserializeOwned, B: Future<Output = Booking<Seat>>, R: Future<Output = Refund>>(
    attempt: &Attempt,
    follows_guide: bool,
    book_seat: impl FnOnce(String) -> B,
    refund_charge: impl FnOnce(String) -> R,
) -> Reply {
    if follows_guide {
        return book_or_refund(attempt, book_seat, refund_charge).await;
    }
    if let Ok(Ok(_)) = attempt.step("book", book_seat).await {
        return CREATED;
    }
    attempt.step("refund", refund_charge).await.map(|()| StatusCode::GONE)
}

/// Sends three requests. Returns the last status, the side effects, and whether the layer has warned of the refund.
async fn order(trouble: Trouble, follows_guide: bool) -> (u16, Vec<&'static str>, bool) {
    let (log, _guard) = Log::start();
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = resumable(store.clone());
    // The other services deduplicate by the step key.
    let ledger = Arc::new(Mutex::new(BTreeSet::new()));
    let own = ledger.clone();
    let requests = Runs::default();
    let handler = async move |attempt: Attempt| {
        let is_first = requests.count() == 1;
        let break_store = |when| {
            if is_first && trouble == when {
                store.fail_all(Operation::Renew, Fault::BeforeEffect);
                let store = store.clone();
                // The outage outlasts the booking's `store_timeout`, and ends within the refund's.
                tokio::spawn(async move {
                    sleep(Duration::from_secs(7)).await;
                    store.heal();
                });
            }
        };
        let refund = async |key: String| Ok(_ = own.lock().unwrap().insert(("refunded", key)));
        let reserve = |key: String| match trouble {
            Trouble::SoldOut => Ok(Err(SoldOut)),
            Trouble::OwnError if is_first => Err(StatusCode::BAD_GATEWAY),
            _ => {
                own.lock().unwrap().insert(("booked", key));
                break_store(Trouble::StoreAfter);
                Ok(Ok(()))
            }
        };
        break_store(Trouble::StoreBefore);
        match trouble {
            // `Some(())` is read back from JSON as `None`.
            Trouble::BadResult => book(&attempt, follows_guide, async |key| Ok(reserve(key)?.map(Some)), refund).await,
            Trouble::Changed if is_first => {
                attempt.step("book", async |key| Ok(reserve(key)?.map(|()| 7))).await.and(FAILED)
            }
            _ => book(&attempt, follows_guide, async |key| reserve(key), refund).await,
        }
    };
    let [_, _, last] = send(&layer, handler).await;
    let effects = ledger.lock().unwrap().iter().map(|(effect, _)| *effect).collect();
    (last, effects, !log.events("step_overtaken", &["step=\"book\""]).is_empty())
}

#[test]
fn the_guide_prints_the_match_that_is_tested() {
    let page = support::read("docs/handlers.md");
    let section = page.split_once("### After a call fails").unwrap().1;
    let printed = section.split("```").nth(1).unwrap().lines().skip(1);
    let indented: String = printed.map(|line| format!("    {line}\n")).collect();
    assert!(include_str!("store_errors.rs").contains(&format!("Reply {{\n{indented}}}\n")), "{indented}");
}

#[tokio::test(start_paused = true)]
async fn the_match_of_the_guide_refunds_only_an_order_that_cannot_be_booked() {
    for (trouble, status, effect) in [
        (Trouble::SoldOut, 410, "refunded"),
        (Trouble::OwnError, 201, "booked"),
        (Trouble::StoreBefore, 201, "booked"),
        (Trouble::StoreAfter, 201, "booked"),
        // These two need a corrected deployment.
        (Trouble::BadResult, 500, "booked"),
        (Trouble::Changed, 500, "booked"),
    ] {
        assert_eq!(order(trouble, true).await, (status, vec![effect], false), "{trouble:?}");
    }
}

/// The control, which shows limit L16.
#[tokio::test(start_paused = true)]
async fn a_refund_after_any_error_is_blocked_only_if_the_error_is_the_handlers_own() {
    assert_eq!(order(Trouble::OwnError, false).await, (201, vec!["booked"], false));
    for trouble in [Trouble::StoreAfter, Trouble::BadResult, Trouble::Changed] {
        let (_, ledger, has_warned) = order(trouble, false).await;
        assert_eq!((ledger, has_warned), (vec!["booked", "refunded"], true), "{trouble:?}");
    }
}
