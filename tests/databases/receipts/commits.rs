//! A transaction with a receipt commits exactly once, whatever its driver and its handler report.

use std::future::pending;

use futures_util::future::{join_all, try_join};
use http::StatusCode;
use support::calls::kept;
use tokio::sync::oneshot;
use tower_idempotency::{Once, Receipt, StepError};

use super::app::{ReceiptShop, charge, charge_and_fail, send};

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_transaction_never_runs_again() {
    for shop in ReceiptShop::each().await {
        let keys: Vec<_> = (10..30).map(|number| number.to_string()).collect();
        assert_eq!(join_all(keys.iter().map(|key| shop.post(key, charge_and_fail))).await, [503; 20]);
        assert_eq!(join_all(keys.iter().map(|key| shop.post(key, charge))).await, [200; 20]);
        assert_eq!(shop.charges().await, keys);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_whose_reply_was_lost_is_a_success_also_if_the_work_repeats_it() {
    for shop in ReceiptShop::each().await {
        shop.post("k", async |shop, attempt| {
            let work = async move |receipt: Receipt<_>| {
                shop.charge("first", receipt.clone()).await?;
                Err(shop.charge("second", receipt).await.unwrap_err())
            };
            assert_eq!(attempt.commit_once("charge", work).await.unwrap(), "first");
        })
        .await;
        assert!(kept(&shop.store, "k").await.is_some());
        assert_eq!(shop.charges().await, ["first"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_before_the_statement_is_an_ordinary_response() {
    for shop in ReceiptShop::each().await {
        for key in ["402", "503"] {
            let status: StatusCode = key.parse().unwrap();
            let decline = move |_, attempt: tower_idempotency::Attempt| async move {
                attempt.commit_once("charge", async move |_| Err::<(), _>(status)).await
            };
            assert_eq!(shop.post(key, decline).await, status);
        }
        assert!(kept(&shop.store, "402").await.is_some());
        assert_eq!(shop.post("503", charge).await, 200);
        assert_eq!(shop.charges().await, ["503"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_run_does_not_store_its_refusal_over_the_commit_of_another() {
    for shop in ReceiptShop::each().await {
        let late = shop.post("k", async |shop, attempt| {
            let declined =
                attempt.commit_once("charge", async |_| Err::<String, _>(StatusCode::PAYMENT_REQUIRED)).await;
            shop.end_lease("k").await;
            assert_eq!(send(shop.layer(), "k", |attempt| charge_and_fail(shop, attempt)).await, 503);
            declined
        });
        assert_eq!((late.await, shop.post("k", charge).await), (409, 200));
        assert_eq!(shop.charges().await, ["k"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receipt_is_void_after_its_call_was_dropped() {
    for shop in ReceiptShop::each().await {
        shop.post("k", async |shop, attempt| {
            let (sender, receiver) = oneshot::channel();
            let work = |receipt| {
                sender.send(receipt).unwrap();
                pending::<Result<String, ()>>()
            };
            let receipt = tokio::select! {
                receipt = receiver => receipt.unwrap(),
                ended = attempt.commit_once("charge", work) => panic!("{ended:?}"),
            };
            shop.charge("late", receipt).await.unwrap_err();
        })
        .await;
        assert!(shop.charges().await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_has_several_transactions_also_at_the_same_time_and_within_a_step() {
    for shop in ReceiptShop::each().await {
        for expected in [503, 503, 200] {
            let status = shop.post("k", async |shop, attempt| {
                let (shop, attempt) = (&shop, &attempt);
                let commit = |name: &'static str| attempt.commit_once(name, move |receipt| shop.charge(name, receipt));
                let fail_in =
                    |number| if attempt.number() == number { Err(StatusCode::SERVICE_UNAVAILABLE) } else { Ok(()) };
                attempt
                    .step("both", |_| async {
                        try_join(commit("a"), commit("b")).await.unwrap();
                        fail_in(1)
                    })
                    .await?;
                commit("c").await.unwrap();
                fail_in(2).map_err(StepError::Failed)
            });
            assert_eq!(status.await, expected);
        }
        assert_eq!(shop.charges().await, ["a", "b", "c"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_receipt_is_refused() {
    join_all(ReceiptShop::each().await.map(async |shop| {
        shop.post("k", charge_and_fail).await;
        // As after a crash, only the receipt knows the name.
        shop.pool.run("update idempotency_keys set response_body = null").await;
        shop.post("k", async |shop, attempt| {
            let renamed = attempt.commit_once("pay", |receipt| shop.charge("again", receipt)).await;
            assert!(matches!(renamed, Err(StepError::Changed(why)) if why.contains("\"charge\"")));
        })
        .await;
        assert_eq!(shop.charges().await, ["k"]);
    }))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_scope_name_and_long_result_come_back_unchanged() {
    const TEXT: &str = "é😀'\"\\\0,?$1 ";
    for shop in ReceiptShop::each().await {
        for scope in [String::new(), TEXT.to_owned(), TEXT.repeat(100)] {
            let shop = shop.clone();
            let ran = Once::from(shop.layer()).key(scope, r#"'"\,?"#).run(async move |attempt| {
                let work = async move |receipt: Receipt<String>| {
                    let mut tx = shop.begin("k").await?;
                    tx.execute(receipt.statement(&TEXT.repeat(5000))).await?;
                    tx.commit().await.map(|()| String::new())
                };
                attempt.commit_once(TEXT, work).await.map(|result| result == TEXT.repeat(5000))
            });
            assert!(ran.await.unwrap().into_result());
        }
    }
}
