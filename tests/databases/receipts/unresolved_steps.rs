//! A receipt cannot commit while its attempt has an unresolved step, and is kept as long as its run is alive.

use http::StatusCode;
use support::log::Log;
use tower_idempotency::{Attempt, StepError};

use super::app::{ReceiptShop, send};

const FAILED: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

#[tokio::test(flavor = "multi_thread")]
async fn the_wallet_is_not_debited_over_a_charge() {
    let check = async |shop: &ReceiptShop, key: &'static str| {
        let own = shop.clone();
        let handler = move |attempt: Attempt| {
            let shop = own.clone();
            async move {
                if !attempt.is_rerun() {
                    let reply = if key == "unfinished" { Err(()) } else { Ok(()) };
                    attempt.step("charge", async |_| reply).await.map_err(|_| FAILED)?;
                    if key == "failed-before" {
                        attempt.commit_once("book", async |_| Err::<(), _>(())).await.unwrap_err();
                    }
                    return Err::<(), _>(FAILED);
                }
                let debit = |receipt| shop.charge("wallet", receipt);
                let booked = if key == "item" {
                    attempt.commit_item("book", debit).await
                } else {
                    attempt.commit_once("book", debit).await
                };
                assert!(
                    matches!(&booked, Err(StepError::Changed(why)) if why.contains("\"charge\"")),
                    "{key}: {booked:?}"
                );
                Err(FAILED)
            }
        };
        for _ in 0..2 {
            assert_eq!(send(shop.layer().recommended(), key, handler.clone()).await, 500);
        }
    };
    let shops = Vec::from_iter(ReceiptShop::each().await);
    let keys = ["unfinished", "finished", "failed-before", "item"];
    futures_util::future::join_all(shops.iter().flat_map(|shop| keys.map(|key| check(shop, key)))).await;
    for shop in shops {
        assert_eq!(shop.charges().await, [""; 0]);
    }
}

#[tokio::test]
async fn a_booking_that_was_refunded_can_fail_again_but_not_commit() {
    for shop in ReceiptShop::each().await {
        let own = shop.clone();
        let handler = move |attempt: Attempt| {
            let shop = own.clone();
            async move {
                // A seat is free only in the second attempt.
                let book = async |receipt| {
                    if attempt.number() == 2 { shop.charge("seat", receipt).await.map_err(drop) } else { Err(()) }
                };
                match attempt.commit_once("book", book).await {
                    Err(StepError::Failed(())) => {}
                    booked => return booked.map_or(FAILED, |_| StatusCode::CREATED),
                }
                let reply = if attempt.is_rerun() { Ok(()) } else { Err(()) };
                attempt.step("refund", async |_| reply).await.map_or(FAILED, |()| StatusCode::GONE)
            }
        };
        for status in [500, 500, 410] {
            assert_eq!(send(shop.layer().recommended(), "k", handler.clone()).await, status);
        }
        assert_eq!(shop.charges().await, [""; 0]);
    }
}

#[tokio::test]
async fn a_failed_booking_does_not_commit_over_the_refund_of_a_later_attempt() {
    let shop = ReceiptShop::any().await;
    let handler = async |shop: ReceiptShop, attempt: Attempt| {
        attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        let is_done = match attempt.number() {
            1 => attempt.commit_once("book", async |_| Err::<String, _>(())).await.is_ok(),
            // The show is sold out, and the response to that is lost.
            2 => attempt.step("refund", async |_| Ok::<_, ()>(())).await.is_err(),
            _ => attempt.commit_once("book", |receipt| shop.charge("seat", receipt)).await.is_ok(),
        };
        if is_done { StatusCode::CREATED } else { FAILED }
    };
    for _ in 0..3 {
        let own = shop.clone();
        assert_eq!(send(shop.layer().recommended(), "k", move |attempt| handler(own.clone(), attempt)).await, 500);
    }
    assert_eq!(shop.charges().await, [""; 0]);
}

#[tokio::test]
async fn a_transaction_that_has_only_failed_is_no_debt() {
    for shop in ReceiptShop::each().await {
        let handler = async |attempt: Attempt| match attempt.is_rerun() {
            false => attempt.commit_once("book", async |_| Err::<(), _>(())).await.map_err(|_| FAILED),
            true => Err(StatusCode::UNPROCESSABLE_ENTITY),
        };
        for status in [500, 422] {
            assert_eq!(send(shop.layer().recommended(), "k", handler).await, status);
        }
    }
}

#[tokio::test]
async fn a_step_within_a_receipt_is_logged_when_it_is_saved_and_when_it_is_skipped() {
    let ((log, _guard), shop) = (Log::start(), ReceiptShop::any().await);
    let handler = async |_, attempt: Attempt| {
        let book = async |_| attempt.item("line 1", async |_| Ok(())).await.and(Err::<(), _>(StepError::Failed(())));
        attempt.commit_once("book", book).await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)
    };
    for expected in [(1, 0), (1, 1)] {
        assert_eq!(shop.post("k", handler).await, 503);
        let count = |code| log.events(code, &["WARN", "step=\"line 1\""]).len();
        assert_eq!((count("step_in_transaction"), count("step_rolled_back")), expected);
    }
}

#[tokio::test]
async fn a_receipt_is_not_repeated_after_its_table_was_emptied_under_a_live_run() {
    for shop in ReceiptShop::each().await {
        for table in ["idempotency_keys", "idempotency_keys_receipts"] {
            let handler = move |shop: ReceiptShop, attempt: Attempt| async move {
                let unavailable = |_| StatusCode::SERVICE_UNAVAILABLE;
                attempt.commit_once("debit", |receipt| shop.charge("debit", receipt)).await.map_err(unavailable)?;
                if !attempt.is_rerun() {
                    shop.pool.run(&format!("delete from {table}")).await;
                }
                attempt.commit_once("credit", |receipt| shop.charge("credit", receipt)).await.map_err(unavailable)?;
                if attempt.is_rerun() { Ok(()) } else { Err(StatusCode::SERVICE_UNAVAILABLE) }
            };
            assert_eq!([shop.post(table, handler).await, shop.post(table, handler).await], [503, 200]);
            assert_eq!(shop.charges().await, ["credit", "debit"], "{table}");
            shop.pool.run("delete from charges").await;
        }
    }
}
