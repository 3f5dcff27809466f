//! After a step in an item fails, that item starts no new step, but other items continue. Also what the guide says
//! about concurrent loops, and about repeating an item.

use std::{collections::BTreeSet, sync::Mutex};

use futures_util::{StreamExt, stream};
use tower_idempotency::{
    Settled,
    testing::{Fault, Faulty, Operation},
};

use crate::engine::harness::*;

/// Calls a step, or an item if `is_item` is set.
async fn call(attempt: &Attempt, is_item: bool, name: &str, work: impl Future<Output = Result<(), ()>>) -> bool {
    if is_item { attempt.item(name, |_| work).await.is_ok() } else { attempt.step(name, |_| work).await.is_ok() }
}

#[tokio::test(start_paused = true)]
async fn no_new_step_of_an_item_begins_after_one_has_failed() {
    for (books_item, refunds_item) in [(false, false), (true, false), (false, true)] {
        for depth in ["item", "step in item", "item in item", "join"] {
            let refunds = Runs::default();
            let own = refunds.clone();
            let handler = async move |attempt: Attempt| {
                let book = call(&attempt, books_item, "book", async { attempt.is_rerun().then_some(()).ok_or(()) });
                let line = async {
                    let is_booked = match depth {
                        "join" => tokio::join!(call(&attempt, false, "mail", async { Ok(()) }), book).1,
                        _ => book.await,
                    };
                    if !is_booked {
                        call(&attempt, refunds_item, "refund", async { Ok(_ = own.count()) }).await;
                    }
                    is_booked.then_some(()).ok_or(())
                };
                let within = async {
                    match depth {
                        "item" | "join" => line.await,
                        _ => call(&attempt, depth == "item in item", "part", line).await.then_some(()).ok_or(()),
                    }
                };
                status(if call(&attempt, true, "line", within).await { 201 } else { 409 })
            };
            let case = format!("{depth}, {books_item}, {refunds_item}");
            assert_eq!((send(&in_memory(), handler).await, refunds.total()), ([503, 201], 0), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_items_and_their_steps_go_on_at_any_depth() {
    let booked = Runs::default();
    let own = booked.clone();
    let handler = async move |attempt: Attempt| {
        for order in 0..2 {
            let lines = async {
                let mut is_done = true;
                for line in 0..2 {
                    let book = async { ((order, line) != (0, 0)).then(|| _ = own.count()).ok_or(()) };
                    let name = format!("book {order} {line}");
                    let steps = async { call(&attempt, false, &name, book).await.then_some(()).ok_or(()) };
                    is_done &= call(&attempt, true, &format!("line {order} {line}"), steps).await;
                }
                is_done.then_some(()).ok_or(())
            };
            call(&attempt, true, &format!("order {order}"), lines).await;
        }
        FAILED
    };
    assert_eq!((send(&in_memory(), handler).await, booked.total()), ([500], 3));
}

#[tokio::test(start_paused = true)]
async fn an_item_goes_on_without_a_step_that_it_skips() {
    let handler = async |attempt: Attempt| {
        let line = async {
            attempt.skip_step("mail");
            call(&attempt, false, "mail", async { Err(()) }).await;
            call(&attempt, false, "book", async { Ok(()) }).await.then_some(()).ok_or(())
        };
        status(if call(&attempt, true, "line", line).await { 201 } else { 500 })
    };
    assert_eq!(send(&in_memory(), handler).await, [201]);
}

#[tokio::test(start_paused = true)]
async fn an_item_that_refunds_after_a_failed_gateway_step_is_booked_and_not_refunded() {
    for is_reply_lost in [false, true] {
        let refunds = Runs::default();
        let bookings = Arc::new(Mutex::new(BTreeSet::new()));
        let ledger = (refunds.clone(), bookings.clone());
        let handler = async move |attempt: Attempt| {
            let (refunds, bookings) = ledger;
            let book = async |key| {
                bookings.lock().unwrap().extend((attempt.is_rerun() || is_reply_lost).then_some(key));
                attempt.is_rerun().then_some(()).ok_or(())
            };
            let line = async {
                call(&attempt, false, "charge", async { Ok(()) }).await;
                if attempt.step("book", book).await.is_ok() {
                    return Ok(());
                }
                call(&attempt, false, "refund", async { Ok(_ = refunds.count()) }).await;
                Err(())
            };
            status(if call(&attempt, true, "line", line).await { 201 } else { 409 })
        };
        assert_eq!(send(&in_memory(), handler).await, [503, 201]);
        assert_eq!((bookings.lock().unwrap().len(), refunds.total()), (1, 0), "the reply is lost: {is_reply_lost}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_item_that_ignores_a_failed_notice_books_only_once_it_skips_that_step() {
    let layer = in_memory();
    let bookings = Runs::default();
    for (skips, code, booked) in [(false, 500, 0), (true, 201, 1)] {
        let own = bookings.clone();
        let handler = async move |attempt: Attempt| {
            let line = async {
                if !call(&attempt, false, "notice", async { Err(()) }).await && skips {
                    attempt.skip_step("notice");
                }
                call(&attempt, false, "book", async { Ok(_ = own.count()) }).await.then_some(()).ok_or(())
            };
            status(if call(&attempt, true, "line", line).await { 201 } else { 500 })
        };
        assert_eq!((send(&layer, handler).await, bookings.total()), ([code; 2], booked));
    }
}

/// Makes six payouts, two at a time, awaits all of them, and passes on the first error.
async fn pay_all(attempt: Attempt, uses_items: bool, paid: Arc<Mutex<Vec<u32>>>) -> Reply {
    let pay = async |number: u32| {
        let name = format!("pay {number}");
        let work = async |_| {
            sleep(Duration::from_millis(100)).await;
            paid.lock().unwrap().push(number);
            Ok(())
        };
        if uses_items { attempt.item(&name, work).await } else { attempt.step(&name, work).await }
    };
    let results: Vec<_> = stream::iter(0..6).map(pay).buffer_unordered(2).collect().await;
    results.into_iter().collect::<Result<(), _>>().and(CREATED)
}

/// Sends a request for those payouts during a store outage, and then one retry a minute, each with items or with steps.
/// Returns the last status and the payouts.
async fn pay_all_after_outage(outage: Duration, uses_items: &[bool]) -> (u16, Vec<u32>) {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = resumable(store.clone());
    let paid = Arc::new(Mutex::new(Vec::new()));
    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    tokio::spawn(async move {
        sleep(outage).await;
        store.heal();
    });
    let mut last = 0;
    for &uses_items in uses_items {
        let paid = paid.clone();
        [last] = send(&layer, move |attempt| pay_all(attempt, uses_items, paid)).await;
        sleep(MINUTE).await;
    }
    let mut paid = paid.lock().unwrap().clone();
    paid.sort_unstable();
    (last, paid)
}

#[tokio::test(start_paused = true)]
async fn a_concurrent_loop_of_items_is_finished_by_the_retry_after_an_outage() {
    for seconds in 1..20 {
        let outage = Duration::from_secs(seconds);
        assert_eq!(pay_all_after_outage(outage, &[true; 2]).await, (201, Vec::from_iter(0..6)), "{outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_concurrent_loop_of_steps_stays_stuck_after_an_outage_until_it_uses_items() {
    let outage = Duration::from_secs(12);
    let (status, paid) = pay_all_after_outage(outage, &[false; 6]).await;
    assert!(status == 500 && paid.len() < 6, "{status}, {paid:?}");
    assert_eq!(pay_all_after_outage(outage, &[false, false, true]).await, (201, Vec::from_iter(0..6)));
}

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
        let label = || call(&attempt, false, "label", async { (labels.count() > 1).then_some(()).ok_or(()) });
        let line = async || {
            step(&attempt, "charge", &own).await.map_err(drop)?;
            (label().await || repeats == Repeats::Inner && label().await).then_some(()).ok_or(())
        };
        let outer = || call(&attempt, is_item, "line", line());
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
                    let hold = call(&attempt, is_item, "hold", async { Ok(_ = holds.count()) });
                    let confirm =
                        call(&attempt, is_item, "confirm", async { attempt.is_rerun().then_some(()).ok_or(()) });
                    (hold.await && confirm.await).then_some(()).ok_or(())
                };
                for _ in 0..tries {
                    let is_seated =
                        if is_nested { call(&attempt, is_item, "seat", seat()).await } else { seat().await.is_ok() };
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
