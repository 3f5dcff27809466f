//! Commits in resumable mode: business errors, joins with a loop, and runs without a record.

use std::{sync::Arc, time::Duration};

use futures_util::future::join;
use http::StatusCode;
use support::{log::Log, sockets::Runs};
use tokio::sync::Notify;
use tower_idempotency::{
    Attempt, IdempotencyLayer, OnOutage, Receipt,
    testing::{Fault, Faulty, Operation},
};

use super::app::{ReceiptShop, layer, send};

type Seat = Result<(), String>;

/// Writes, and then commits whatever the result is, as a function for all transactions of a service may.
async fn commit_any(shop: &ReceiptShop, receipt: Receipt<Seat>, result: Seat) -> sqlx::Result<Seat> {
    let mut tx = shop.begin("ticket").await?;
    tx.execute(receipt.statement(&result)).await?;
    tx.commit().await.and(Ok(result))
}

#[tokio::test]
async fn the_receipt_of_a_refusal_lets_no_write_commit() {
    for shop in ReceiptShop::each().await {
        let (own, transactions, refunds) = (shop.clone(), Runs::default(), Runs::default());
        let (own_transactions, own_refunds) = (transactions.clone(), refunds.clone());
        let handler = move |attempt: Attempt| {
            let (shop, transactions, refunds) = (own.clone(), own_transactions.clone(), own_refunds.clone());
            async move {
                let book = |receipt| commit_any(&shop, receipt, Err(format!("sold out {}", transactions.count())));
                assert_eq!(attempt.commit_once("book", book).await.unwrap(), Err("sold out 1".to_owned()));
                attempt.step("refund", async |_| Ok::<_, ()>(refunds.count())).await.unwrap();
                if attempt.is_rerun() { StatusCode::CONFLICT } else { StatusCode::BAD_GATEWAY }
            }
        };
        for expected in [502, 409] {
            assert_eq!(send(shop.layer().resumable(), "k", handler.clone()).await, expected);
        }
        assert_eq!((shop.charges().await.len(), transactions.total(), refunds.total()), (0, 1, 1));
    }
}

/// A plain handler may record a declined payment in this way.
#[tokio::test]
async fn outside_of_resumable_work_the_writes_of_a_refusal_commit_with_a_warning() {
    for shop in ReceiptShop::each().await {
        let (log, _guard) = Log::start();
        let handler = async |shop: ReceiptShop, attempt: Attempt| {
            let seat = attempt.commit_once("book", |receipt| commit_any(&shop, receipt, Err("declined".into()))).await;
            assert_eq!(seat.unwrap(), Err("declined".to_owned()));
        };
        assert_eq!((shop.post("k", handler).await, shop.charges().await.len()), (200, 1));
        assert_eq!(log.events("business_error_committed", &["WARN", "book"]).len(), 1, "{}", log.text());
    }
}

#[tokio::test]
async fn a_refusal_that_the_store_has_not_confirmed_is_not_sent_over_a_step() {
    for shop in ReceiptShop::each().await {
        let store = Arc::new(Faulty::new(shop.store.clone()));
        store.fail_next(Operation::Complete, Fault::BeforeEffect);
        let handler = async |attempt: Attempt| {
            attempt.step("reserve", async |_| Ok::<_, ()>(())).await.unwrap();
            attempt.commit_once("book", async |_| Ok::<Seat, ()>(Err("sold out".into()))).await.unwrap().unwrap_err();
            StatusCode::CONFLICT
        };
        let layer = layer(store).resumable();
        assert_eq!([send(layer.clone(), "k", handler).await, send(layer, "k", handler).await], [503, 409]);
    }
}

#[tokio::test]
async fn a_commit_that_fails_beside_a_loop_succeeds_in_the_retry() {
    for shop in ReceiptShop::each().await {
        for (key, set_up) in [("a", IdempotencyLayer::recommended as fn(_) -> _), ("b", IdempotencyLayer::resumable)] {
            let own = shop.clone();
            let handler = move |attempt: Attempt| {
                let (shop, has_mailed, has_failed) = (own.clone(), Notify::new(), Notify::new());
                async move {
                    if attempt.is_rerun() {
                        let booked = attempt.commit_once("book", |receipt| shop.charge(key, receipt)).await;
                        return booked.map_or(StatusCode::INTERNAL_SERVER_ERROR, |_| StatusCode::CREATED);
                    }
                    let is_booking = Notify::new();
                    let fail = async |_: Receipt<String>| {
                        is_booking.notify_one();
                        has_mailed.notified().await;
                        Err(())
                    };
                    let book =
                        async { attempt.commit_once("book", fail).await.inspect_err(|_| has_failed.notify_one()) };
                    let mails = async {
                        is_booking.notified().await;
                        let mail = async |_| {
                            has_mailed.notify_one();
                            has_failed.notified().await;
                            Ok::<_, ()>(())
                        };
                        attempt.item("mail anna", mail).await.unwrap();
                        // Resumable work refuses this one after a while, because the commit has failed.
                        let next = attempt.item("mail ben", async |_| Ok::<_, ()>(()));
                        drop(tokio::time::timeout(Duration::from_millis(200), next).await);
                    };
                    join(book, mails).await.0.unwrap_err();
                    StatusCode::BAD_GATEWAY
                }
            };
            for expected in [502, 201] {
                assert_eq!(send(set_up(shop.layer()), key, handler.clone()).await, expected, "{key}");
            }
        }
    }
}

#[tokio::test]
async fn a_run_without_a_record_charges_nothing_that_it_could_not_book() {
    for shop in ReceiptShop::each().await {
        let (store, charges) = (Arc::new(Faulty::new(shop.store.clone())), Runs::default());
        store.fail_next(Operation::Claim, Fault::BeforeEffect);
        let own = charges.clone();
        let handler = move |attempt: Attempt| {
            let charges = own.clone();
            async move { attempt.step("charge", async |_| Ok::<_, ()>(charges.count())).await.map(drop) }
        };
        let layer = layer(store).resumable().on_outage(OnOutage::Proceed);
        assert_eq!((send(layer, "k", handler).await, charges.total()), (503, 0));
    }
}
