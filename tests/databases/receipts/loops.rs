//! Steps and receipts in loops: a name that is used twice fails in every attempt, and each item costs the same.

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use support::calls::id;
use tower_idempotency::{Attempt, MemoryStore, Once, OnceError, StepError};

use super::app::ReceiptShop;

type Refunded = Arc<Mutex<Vec<u32>>>;
type Stepped = Result<(), StepError<String>>;

/// Delivers a message once. Returns whether it is done, and checks that a failure is about names.
async fn deliver<F>(once: &Once, work: impl FnOnce(Attempt) -> F + Send + 'static) -> bool
where
    F: Future<Output = Stepped> + Send + 'static,
{
    match once.key("tenant", "k").run(work).await {
        Ok(_) => true,
        Err(OnceError::Failed(error)) => {
            assert!(["two steps", "crash"].iter().any(|why| error.to_string().contains(why)), "{error}");
            false
        }
        Err(other) => panic!("{other}"),
    }
}

async fn book(attempt: Attempt, name: String, line: u32, refunded: Refunded) -> Result<(), String> {
    let booked = attempt.step(&name, async |_| {
        refunded.lock().unwrap().push(line);
        Ok::<_, String>(())
    });
    booked.await.map_err(|error| error.to_string())
}

#[tokio::test]
async fn a_name_that_two_items_share_fails_in_every_attempt_and_in_any_order() {
    // The first attempt meets the clash, or ends before it: within the first item, or after it.
    for crash in ["none", "within", "after"] {
        let (once, refunded) = (Once::new(MemoryStore::new()), Refunded::default());
        for lines in [[1, 2, 3], [2, 3, 1], [1, 2, 3], [3, 2, 1]] {
            let refunded = refunded.clone();
            let is_done = deliver(&once, async move |attempt| {
                let crash_at =
                    |moment| if crash == moment && !attempt.is_rerun() { Err("crash".to_owned()) } else { Ok(()) };
                for line in lines {
                    let refund = async |_| {
                        book(attempt.clone(), "book".to_owned(), line, refunded.clone()).await?;
                        crash_at("within")
                    };
                    attempt.item(&format!("refund {line}"), refund).await?;
                    crash_at("after").map_err(StepError::Failed)?;
                }
                Ok(())
            });
            assert!(!is_done.await, "{crash}, {lines:?}");
        }
        let own = refunded.clone();
        let corrected = deliver(&once, async move |attempt| {
            for line in 1..=3 {
                let name = if line == 1 { "book".to_owned() } else { format!("book {line}") };
                attempt.item(&format!("refund {line}"), |_| book(attempt.clone(), name, line, own.clone())).await?;
            }
            Ok(())
        });
        assert!(corrected.await);
        assert_eq!(*refunded.lock().unwrap(), [1, 2, 3]);
    }
}

#[tokio::test]
async fn a_loop_over_what_is_still_open_does_not_outgrow_its_clash() {
    for is_spawned in [false, true] {
        let (once, refunded) = (Once::new(MemoryStore::new()), Refunded::default());
        for _ in 0..3 {
            let refunded = refunded.clone();
            let is_done = deliver(&once, async move |attempt| {
                let open: Vec<_> = (1..=2).filter(|line| !refunded.lock().unwrap().contains(line)).collect();
                for line in open {
                    let book = book(attempt.clone(), "book".to_owned(), line, refunded.clone());
                    if is_spawned {
                        attempt.item(&format!("refund {line}"), async |_| tokio::spawn(book).await.unwrap()).await?;
                    } else {
                        book.await.map_err(StepError::Failed)?;
                    }
                }
                Ok(())
            });
            assert!(!is_done.await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_remembers_its_item_without_any_other_write() {
    for shop in ReceiptShop::each().await {
        for line in ["1", "2"] {
            let own = shop.clone();
            let is_done = deliver(&Once::from(shop.layer()), async move |attempt| {
                let refund = async |_| {
                    let booked = attempt.commit_once("book", |receipt| own.charge(line, receipt)).await;
                    booked.map_err(|error| error.to_string())?;
                    if attempt.is_rerun() { Ok(()) } else { Err("crash".to_owned()) }
                };
                attempt.item(line, refund).await
            })
            .await;
            assert!(!is_done);
            // As after a crash, only the receipt is there.
            shop.pool.run("update idempotency_keys set response_body = null").await;
        }
        assert_eq!(shop.charges().await, ["1"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_attempt_takes_the_items_with_receipts_in_any_order_and_may_leave_some_out() {
    for shop in ReceiptShop::each().await {
        for (lines, is_last) in [(&["a", "b"][..], false), (&["c", "b", "d"], true)] {
            let own = shop.clone();
            let once = Once::from(shop.layer());
            let is_done = deliver(&once, async move |attempt| {
                for line in lines {
                    assert_eq!(attempt.commit_item(line, |receipt| own.charge(line, receipt)).await.unwrap(), *line);
                }
                if is_last { Ok(()) } else { Err(StepError::Failed("crash".to_owned())) }
            });
            assert_eq!(is_done.await, is_last);
        }
        assert_eq!(shop.charges().await, ["a", "b", "c", "d"]);
    }
}

/// Each makes its statement before it has a connection, so none knows of the commit of another.
async fn commit_many(shop: &ReceiptShop, key: &str, count: usize, is_joined: bool) {
    let own = shop.clone();
    let ran = Once::from(shop.layer()).key("tenant", key).run(async move |attempt| {
        let commit = async |number: usize| {
            let work = async |receipt: tower_idempotency::Receipt<()>| {
                let statement = receipt.statement(&());
                let mut tx = own.begin("many").await?;
                tx.execute(statement).await?;
                tx.commit().await
            };
            attempt.commit_once(&format!("payout {number:036}"), work).await.unwrap();
        };
        if is_joined {
            join_all((0..count).map(commit)).await;
        } else {
            for number in 0..count {
                commit(number).await;
            }
        }
        Err::<(), _>("keeps the record open")
    });
    assert!(matches!(ran.await, Err(OnceError::Failed(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_receipts_take_about_as_much_room_as_a_sequence_and_the_next_attempt_finds_them() {
    for shop in ReceiptShop::each().await {
        let mut bytes = Vec::new();
        for (key, is_joined) in [("sequence", false), ("joined", true)] {
            commit_many(&shop, key, 40, is_joined).await;
            let record = shop.store.lookup(&id(key)).await.unwrap().unwrap();
            let receipts = shop.store.receipts(&id(key), record.token).await.unwrap().unwrap();
            bytes.push(receipts.iter().chain(&record.steps).map(|stored| stored.as_encoded().len()).sum::<usize>());
            commit_many(&shop, key, 40, !is_joined).await;
        }
        assert!(bytes[1] < 3 * bytes[0], "{bytes:?}");
        assert_eq!(shop.charges().await.len(), 80);
    }
}

#[tokio::test]
async fn a_clash_of_steps_that_never_finished_does_not_block_a_corrected_handler() {
    let (once, refunded) = (Once::new(MemoryStore::new()), Refunded::default());
    let clashing = deliver(&once, async |attempt| {
        let hanging = || attempt.step("book", |_| std::future::pending());
        futures_util::future::try_join(hanging(), hanging()).await.map(|((), ())| ())
    });
    assert!(!clashing.await);
    for is_last in [false, true] {
        let refunded = refunded.clone();
        let corrected = deliver(&once, async move |attempt| {
            book(attempt, "book".to_owned(), 1, refunded).await.map_err(StepError::Failed)?;
            if is_last { Ok(()) } else { Err(StepError::Failed("crash".to_owned())) }
        });
        assert_eq!(corrected.await, is_last);
    }
    assert_eq!(*refunded.lock().unwrap(), [1]);
}
