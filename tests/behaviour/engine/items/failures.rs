//! After a step in an item fails, that item starts no new step, but other items continue.

use std::{collections::BTreeSet, sync::Mutex};

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn no_new_step_of_an_item_begins_after_one_has_failed() {
    for (books_item, refunds_item) in [(false, false), (true, false), (false, true)] {
        for depth in ["item", "step in item", "item in item", "join"] {
            let refunds = Runs::default();
            let own = refunds.clone();
            let handler = async move |attempt: Attempt| {
                let book =
                    step_or_item(&attempt, books_item, "book", async { attempt.is_rerun().then_some(()).ok_or(()) });
                let line = async {
                    let is_booked = match depth {
                        "join" => tokio::join!(step_or_item(&attempt, false, "mail", async { Ok(()) }), book).1,
                        _ => book.await,
                    };
                    if !is_booked {
                        step_or_item(&attempt, refunds_item, "refund", async { Ok(_ = own.count()) }).await;
                    }
                    is_booked.then_some(()).ok_or(())
                };
                let within = async {
                    match depth {
                        "item" | "join" => line.await,
                        _ => {
                            step_or_item(&attempt, depth == "item in item", "part", line).await.then_some(()).ok_or(())
                        }
                    }
                };
                status(if step_or_item(&attempt, true, "line", within).await { 201 } else { 409 })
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
                    let steps = async { step_or_item(&attempt, false, &name, book).await.then_some(()).ok_or(()) };
                    is_done &= step_or_item(&attempt, true, &format!("line {order} {line}"), steps).await;
                }
                is_done.then_some(()).ok_or(())
            };
            step_or_item(&attempt, true, &format!("order {order}"), lines).await;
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
            step_or_item(&attempt, false, "mail", async { Err(()) }).await;
            step_or_item(&attempt, false, "book", async { Ok(()) }).await.then_some(()).ok_or(())
        };
        status(if step_or_item(&attempt, true, "line", line).await { 201 } else { 500 })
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
                step_or_item(&attempt, false, "charge", async { Ok(()) }).await;
                if attempt.step("book", book).await.is_ok() {
                    return Ok(());
                }
                step_or_item(&attempt, false, "refund", async { Ok(_ = refunds.count()) }).await;
                Err(())
            };
            status(if step_or_item(&attempt, true, "line", line).await { 201 } else { 409 })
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
                if !step_or_item(&attempt, false, "notice", async { Err(()) }).await && skips {
                    attempt.skip_step("notice");
                }
                step_or_item(&attempt, false, "book", async { Ok(_ = own.count()) }).await.then_some(()).ok_or(())
            };
            status(if step_or_item(&attempt, true, "line", line).await { 201 } else { 500 })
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

#[tokio::test(start_paused = true)]
async fn a_loop_goes_on_after_a_failed_item_and_the_retry_finishes_it() {
    let refunds = Runs::default();
    let own = refunds.clone();
    let handler = async move |attempt: Attempt| {
        for line in 1..=3 {
            let fails = line == 1 && !attempt.is_rerun();
            drop(attempt.item(&format!("refund {line}"), async |_| (!fails).then(|| own.count()).ok_or(())).await);
        }
        assert_eq!(own.total(), if attempt.is_rerun() { 3 } else { 2 });
        CREATED
    };
    assert_eq!((send(&in_memory(), handler).await, refunds.total()), ([503, 201], 3));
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
