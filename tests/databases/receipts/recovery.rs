//! A receipt alone makes a record partially completed.

use std::{future::pending, time::Duration};

use support::{
    calls::{all_records, until},
    log::Log,
    sql::Kind,
};
use tokio::sync::oneshot;
use tower_idempotency::{Attempt, KeyStatus, Once, listing};

use super::app::{PATIENCE, ReceiptShop};

fn instance(shop: &ReceiptShop) -> Once {
    let once = Once::new(shop.store.clone()).store_timeout(PATIENCE).lease(Duration::from_secs(1));
    once.recover("orders", async |attempt| Ok(attempt.step_result::<String>("debit").await?))
}

#[tokio::test]
async fn a_crash_after_a_receipt_is_recovered() {
    for shop in ReceiptShop::each().await {
        let (url, (committed, is_committed)) = (shop.url.clone(), oneshot::channel());
        // The end of its runtime is the crash.
        let crashed = tokio::task::spawn_blocking(move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let shop = ReceiptShop::open(&url);
                tokio::spawn(instance(&shop).key("orders", "k").run(async move |attempt: Attempt| {
                    attempt.commit_once("debit", |receipt| shop.charge("anna", receipt)).await.unwrap();
                    committed.send(()).unwrap();
                    pending::<Result<(), ()>>().await
                }));
                is_committed.await.unwrap();
            });
        });
        crashed.await.unwrap();
        let once = instance(&shop).recover_after(Duration::from_millis(100));
        let id = once.key("orders", "k").id().unwrap();
        let is_recovered =
            || async { (once.status(&id).await.unwrap() == KeyStatus::Completed("anna".to_owned())).then_some(()) };
        until("the function stores the result of the receipt", is_recovered).await;
        assert_eq!(shop.charges().await, ["anna"]);
    }
}

/// A crash after the receipt leaves the record as it is then, and the search reads only such records without delay.
#[tokio::test]
async fn the_record_stands_out_in_the_index_before_its_first_receipt_commits() {
    for shop in ReceiptShop::each().await {
        let in_sixty_years = match shop.pool.kind() {
            Kind::MySql => "utc_timestamp() + interval 60 year",
            Kind::Postgres => "now() + interval '60 years'",
            Kind::Sqlite => "unixepoch('now', '+60 years') * 1000",
        };
        let marked = format!("select count(*) from idempotency_keys where purge_at > {in_sixty_years}");
        let once = instance(&shop).lease(10 * PATIENCE);
        for key in ["first", "second"] {
            let (shop, marked) = (shop.clone(), marked.clone());
            let work = async move |attempt: Attempt| {
                let debit = async |receipt| {
                    until("the record is marked", || async { (shop.pool.number(&marked).await == 1).then_some(()) })
                        .await;
                    shop.charge(key, receipt).await
                };
                attempt.commit_once("debit", debit).await
            };
            let _ = once.key("orders", key).run(work).await.unwrap();
        }
        assert_eq!(shop.pool.number(&marked).await, 0);
    }
}

#[tokio::test]
async fn the_warning_speaks_of_a_charge_only_if_there_is_a_step_besides_receipts() {
    let shop = ReceiptShop::any().await;
    let (log, _guard) = Log::start();
    let once = Once::new(shop.store.clone()).recommended().store_timeout(PATIENCE);
    let once = once.recover_after(Duration::from_millis(100));
    for (key, has_step) in [("booked", false), ("charged", true)] {
        let shop = shop.clone();
        let work = async move |attempt: Attempt| {
            attempt.commit_once("debit", |receipt| shop.charge(key, receipt)).await.unwrap();
            if has_step {
                attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
            }
            Err::<(), _>("the mail server is down")
        };
        once.key("orders", key).run(work).await.unwrap_err();
        let count = format!("records={} ", 1 + usize::from(has_step));
        let code = if has_step { "steps_overdue" } else { "commits_overdue" };
        let warning =
            until("it warns", || async { log.events(code, &["WARN", "list --half-done", &count]).pop() }).await;
        assert_eq!(log.events("steps_overdue", &[]).is_empty(), !has_step, "{}", log.text());
        assert_eq!(warning.contains("charge"), has_step, "{warning}");
    }
}

#[tokio::test]
async fn the_warning_is_repeated_at_once_if_a_retry_adds_a_step_to_overdue_commits() {
    let shop = ReceiptShop::any().await;
    let (log, _guard) = Log::start();
    let once = Once::new(shop.store.clone()).recommended().store_timeout(PATIENCE);
    let once = once.recover_after(Duration::from_millis(100));
    let own = shop.clone();
    let work = async move |attempt: Attempt| {
        attempt.commit_once("debit", |receipt| own.charge("anna", receipt)).await.unwrap();
        if attempt.is_rerun() {
            attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        }
        Err::<(), _>("the mail server is down")
    };
    once.key("orders", "k").run(work.clone()).await.unwrap_err();
    until("it warns", || async { log.events("commits_overdue", &[]).pop() }).await;
    once.key("orders", "k").run(work).await.unwrap_err();
    // The retry has removed the mark of the stuck key, and the scan restores it when it examines the record.
    let is_examined = || async { listing::stuck(&all_records(&*shop.store).await[0]) };
    until("the scan has examined the record again", is_examined).await;
    let counts = || log.events("half_done_counted", &[]).len();
    let before = counts();
    until("the scan has reported its findings", || async { (counts() > before).then_some(()) }).await;
    assert_eq!(log.events("steps_overdue", &["WARN"]).len(), 1);
}
