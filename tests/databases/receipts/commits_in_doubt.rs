//! A commit whose outcome is unknown is resolved before the response is sent.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use http::{Extensions, StatusCode};
use support::{
    calls::{id, kept},
    log::Log,
    slow_motion::within,
};
use tokio::sync::oneshot;
use tower_idempotency::{
    Attempt, IdempotencyLayer, Once, OnceError, Outcome, Ran, Receipt, Rejection, StepError, Store,
    store::ReceiptStatement,
};

use super::app::{PATIENCE, ReceiptShop, charge, layer, send};

/// Makes a statement, and reports an error without executing it. So it may still be on its way.
async fn lose_statement(attempt: &Attempt) -> ReceiptStatement {
    let key = attempt.key().as_str().to_owned();
    match attempt.commit_once("charge", async |receipt: Receipt<String>| Err(receipt.statement(&key))).await {
        Err(StepError::Failed(statement)) => statement,
        other => panic!("{other:?}"),
    }
}

async fn commit_late(shop: &ReceiptShop, key: &str, statement: ReceiptStatement) -> sqlx::Result<()> {
    let mut tx = shop.begin(key).await?;
    tx.execute(statement).await?;
    tx.commit().await
}

/// Responds with the key as its status, and returns the status that the client gets and the statement.
async fn respond_in_doubt(
    layer: IdempotencyLayer<impl Store>,
    key: &'static str,
    outcome: Option<Outcome>,
) -> (u16, ReceiptStatement) {
    let late = Arc::new(Mutex::new(None));
    let sent = late.clone();
    let status = send(layer, key, move |attempt| {
        let sent = sent.clone();
        async move {
            let statement = lose_statement(&attempt).await;
            *sent.lock().unwrap() = Some(statement);
            (key.parse::<StatusCode>().unwrap(), outcome, ())
        }
    });
    let status = status.await;
    (status, late.lock().unwrap().take().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_response_is_stored_once_the_commit_can_no_longer_happen() {
    for shop in ReceiptShop::each().await {
        for (key, outcome) in [("200", None), ("410", None), ("500", Some(Outcome::Done))] {
            let (status, late) = respond_in_doubt(shop.layer(), key, outcome).await;
            commit_late(&shop, key, late).await.unwrap_err();
            assert_eq!([status, shop.post(key, charge).await], [key.parse::<u16>().unwrap(); 2]);
        }
        assert!(shop.charges().await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_freed_only_once_the_commit_can_no_longer_happen() {
    for shop in ReceiptShop::each().await {
        let (status, late) = respond_in_doubt(shop.layer(), "409", Some(Outcome::NothingDone)).await;
        assert_eq!((status, shop.store.lookup(&id("409")).await.unwrap()), (409, None));
        commit_late(&shop, "409", late).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_business_error_is_returned_only_once_an_earlier_statement_can_no_longer_commit() {
    for shop in ReceiptShop::each().await {
        let handler = async |shop: ReceiptShop, attempt: Attempt| {
            let mut late = None;
            let book = attempt.commit_once("book", async |receipt| {
                // The first try loses its connection during the commit, and the second one finds no seat.
                late = Some(receipt.statement(&Ok(())));
                Ok::<_, ()>(Err("sold out".to_owned()))
            });
            book.await.unwrap().unwrap_err();
            commit_late(&shop, "k", late.unwrap()).await.unwrap_err();
            StatusCode::CONFLICT
        };
        assert_eq!((shop.post("k", handler).await, shop.charges().await.len()), (409, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumable_step_after_a_skipped_commit_starts_only_once_that_commit_is_ruled_out() {
    let shop = ReceiptShop::any().await;
    for (key, layer, has_committed, starts) in [
        ("ruled-out", shop.layer().resumable(), false, true),
        ("committed", shop.layer().resumable(), true, false),
        ("another-item", shop.layer().resumable(), true, true),
        ("plain-mode", shop.layer().recommended(), true, true),
    ] {
        let shop = shop.clone();
        let handler = async move |attempt: Attempt| {
            let late = if key == "another-item" {
                let line = attempt.item("line 1", async |_| Err::<(), _>(lose_statement(&attempt).await)).await;
                let Err(StepError::Failed(late)) = line else { panic!("{line:?}") };
                late
            } else {
                attempt.skip_step("charge");
                lose_statement(&attempt).await
            };
            if has_committed {
                commit_late(&shop, key, late.clone()).await.unwrap();
            }
            let call = async |_| Ok::<_, ()>(commit_late(&shop, key, late).await.is_ok());
            let next = if key == "another-item" {
                attempt.item("line 2", call).await
            } else {
                attempt.step("refund", call).await
            };
            assert_eq!(next.ok(), starts.then_some(false), "{key}");
            StatusCode::BAD_GATEWAY
        };
        assert_eq!(send(layer, key, handler).await, 502);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_commit_stays_valid_if_only_a_repeat_of_its_call_uses_the_transaction_of_the_run() {
    let shop = ReceiptShop::any().await;
    let own = shop.clone();
    let handler = async move |attempt: Attempt| {
        commit_late(&own, "k", lose_statement(&attempt).await).await.unwrap();
        let mut extensions = Extensions::new();
        extensions.insert(attempt.clone());
        let misuse = async |_| own.pool.undo(&extensions).await.map(|()| String::new());
        assert!(matches!(attempt.commit_once("charge", misuse).await, Err(StepError::NoReceipt(_))));
    };
    let layer = IdempotencyLayer::transactional(shop.store.clone()).scope(|_| Some("tenant".into()));
    assert_eq!([send(layer.store_timeout(PATIENCE), "k", handler).await, shop.post("k", charge).await], [503, 200]);
    assert_eq!(shop.charges().await, ["k"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failure_the_retry_finds_the_late_commit() {
    for shop in ReceiptShop::each().await {
        for (key, outcome) in [("500", None), ("503", Some(Outcome::NothingDone))] {
            let (status, late) = respond_in_doubt(shop.layer(), key, outcome).await;
            commit_late(&shop, key, late).await.unwrap();
            assert_eq!((status.to_string(), shop.post(key, charge).await), (key.to_owned(), 200));
        }
        assert_eq!(shop.charges().await, ["500", "503"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_arrives_after_the_step_around_it_has_finished_does_not_block_the_key() {
    async fn order(attempt: Attempt) -> Result<(), ReceiptStatement> {
        let mut late = None;
        let pay = attempt.step("pay", async |_| {
            late = Some(lose_statement(&attempt).await);
            Ok::<_, ()>(())
        });
        pay.await.unwrap();
        late.map_or(Ok(()), Err)?;
        attempt.step("mail", async |_| Ok::<_, ()>(())).await.unwrap();
        Ok(())
    }
    for shop in ReceiptShop::each().await {
        let key = Once::from(shop.layer()).key("orders", "k");
        let Err(OnceError::Failed(late)) = key.clone().run(order).await else { panic!("the first attempt fails") };
        commit_late(&shop, "k", late).await.unwrap();
        assert_eq!(key.run(order).await.unwrap(), Ran::Now(()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_arrives_before_the_response_replaces_it() {
    for shop in ReceiptShop::each().await {
        let refuse = async |shop: ReceiptShop, attempt: Attempt| {
            commit_late(&shop, "k", lose_statement(&attempt).await).await.unwrap();
            StatusCode::GONE
        };
        assert_eq!([shop.post("k", refuse).await, shop.post("k", charge).await], [503, 200]);
        assert_eq!(shop.charges().await, ["k"]);
    }
}

#[tokio::test]
async fn while_the_commit_stays_unknown_the_client_is_asked_to_retry() {
    const STORE_TIMEOUT: Duration = Duration::from_secs(3);
    for shop in ReceiptShop::each().await {
        let own = shop.clone();
        let (hold, held) = oneshot::channel();
        let once = Once::from(layer(shop.store.clone()).store_timeout(STORE_TIMEOUT));
        let ran = once.key("tenant", "k").run(async move |attempt| {
            let statement = lose_statement(&attempt).await;
            let mut tx = own.begin("k").await.unwrap();
            tx.execute(statement).await.unwrap();
            assert!(hold.send(tx).is_ok());
            Ok::<_, ()>("paid another way".to_owned())
        });
        let ran = tokio::spawn(ran);
        // Only the calls after the handler may time out.
        let open = within(STORE_TIMEOUT, held).await.unwrap();
        assert!(matches!(ran.await.unwrap(), Err(OnceError::Refused(Rejection::NotCommitted))));
        drop(open);
        assert_eq!(kept(&shop.store, "k").await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transaction_of_the_run_commits_once_the_other_can_no_longer() {
    for shop in ReceiptShop::each().await {
        let once = Once::transactional(shop.store.clone()).store_timeout(PATIENCE);
        let (pool, late) = (shop.pool.clone(), Arc::new(Mutex::new(None)));
        let sent = late.clone();
        let ran = once.key("tenant", "k").run(async move |attempt| {
            let statement = lose_statement(&attempt).await;
            *sent.lock().unwrap() = Some(statement);
            let mut extensions = Extensions::new();
            extensions.insert(attempt);
            pool.write(&extensions, "insert into charges values ('by card')").await
        });
        assert!(matches!(ran.await, Ok(Ran::Now(()))));
        let late = late.lock().unwrap().take().unwrap();
        commit_late(&shop, "k", late).await.unwrap_err();
        assert_eq!(shop.charges().await, ["by card"]);
    }
}

#[tokio::test]
async fn a_receipt_that_overrides_an_error_is_logged() {
    let shop = ReceiptShop::any().await;
    let (log, _guard) = Log::start();
    shop.post("quiet", charge).await;
    assert!(log.events("commit_despite_error", &[]).is_empty());
    let status = shop.post("k", async |shop, attempt| {
        let work = async |receipt| shop.charge("k", receipt).await.and(Err(sqlx::Error::WorkerCrashed));
        attempt.commit_once("charge", work).await.unwrap()
    });
    assert_eq!((status.await, log.events("commit_despite_error", &["WARN", "charge"]).len()), (200, 1));
}

/// A handler that decides within a step, and the same handler without that step. The seat is free from the second attempt on.
#[tokio::test]
async fn no_transaction_commits_after_its_refund_whether_or_not_a_step_keeps_the_decision() {
    let shop = ReceiptShop::any().await;
    // An attempt whose transaction was rejected has no final response.
    for (key, retry) in [("decided", 410), ("undecided", 503)] {
        let handler = move |shop: ReceiptShop, attempt: Attempt| async move {
            let book = async {
                if attempt.is_rerun() {
                    let charged = attempt.commit_once("charge", |receipt| shop.charge(key, receipt)).await;
                    assert!(matches!(charged, Err(StepError::Changed(why)) if why.contains("refund")));
                } else {
                    drop(lose_statement(&attempt).await);
                }
                Ok::<_, ()>(())
            };
            if key == "decided" {
                attempt.step("decide", |_| book).await.unwrap()
            } else {
                book.await.unwrap()
            }
            attempt.step("refund", async |_| Ok::<_, ()>(())).await.unwrap();
            if attempt.is_rerun() { StatusCode::GONE } else { StatusCode::SERVICE_UNAVAILABLE }
        };
        assert_eq!([shop.post(key, handler).await, shop.post(key, handler).await], [503, retry], "{key}");
    }
    assert!(shop.charges().await.is_empty());
}
