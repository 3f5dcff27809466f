//! The receipt statement rejects a superseded run even if its transaction stays open during other store calls.

use support::{
    calls::{LONG, answer, claim, claimed, completed, id, until},
    sql::Kind,
};
use tower_idempotency::{Settled, store::Fenced};

use super::{
    app::{ReceiptShop, Transaction},
    fencing::{count, take_over},
};

const LEVELS: [&str; 3] = ["read committed", "repeatable read", "serializable"];

/// Begins a transaction that has its snapshot. On MySQL, it has the settings that are hardest for a receipt.
async fn snapshot(shop: &ReceiptShop, level: &str) -> Box<dyn Transaction> {
    let begin = if shop.pool.kind() == Kind::MySql {
        let has_snapshots = !shop.pool.column("show variables like 'innodb_snapshot_isolation'", 0).await.is_empty();
        let snapshots = if has_snapshots { ", innodb_snapshot_isolation = on" } else { "" };
        format!("set sql_mode = ''{snapshots}; set transaction isolation level {level}; begin")
    } else {
        format!("begin isolation level {level}")
    };
    shop.pool.start(format!("{begin}; select count(*) from charges")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_transaction_commits_after_a_renewal_at_each_isolation_level() {
    for created in ReceiptShop::servers().await {
        if created.pool.kind() == Kind::Postgres {
            let name = created.pool.text("select current_database()").await;
            created.pool.run(&format!("alter database {name} set default_transaction_isolation = serializable")).await;
        }
        let shop = ReceiptShop::open(&created.url);
        for level in LEVELS {
            let (token, mut tx) = (claimed(&shop.store, level).await, snapshot(&shop, level).await);
            assert_eq!(shop.store.renew(&id(level), token, LONG, None).await.unwrap(), Fenced::Applied);
            tx.execute(shop.statement(level, token).await).await.expect(level);
            assert_eq!(count(&shop, level, token).await, Some(0), "{level}");
            tx.commit().await.expect(level);
            assert_eq!(shop.store.receipts(&id(level), token).await.unwrap(), Some(vec![answer(level)]));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_shows_the_old_token_cannot_add_a_receipt() {
    for shop in ReceiptShop::servers().await {
        for level in LEVELS {
            let (old, mut tx) = (claimed(&shop.store, level).await, snapshot(&shop, level).await);
            shop.end_lease(level).await;
            take_over(&shop, level, old).await.unwrap();
            tx.execute(shop.statement(level, old).await).await.expect_err(level);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_before_a_new_token_cannot_add_a_receipt() {
    for shop in ReceiptShop::servers().await {
        for level in LEVELS {
            let (old, mut tx) = (claimed(&shop.store, level).await, snapshot(&shop, level).await);
            assert_eq!(shop.store.replace_token(&id(level), &claim().replacing(old)).await.unwrap(), Fenced::Applied);
            tx.execute(shop.statement(level, old).await).await.expect_err(level);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_before_the_completion_cannot_repeat_a_receipt() {
    for shop in ReceiptShop::servers().await {
        let (token, mut late) = (claimed(&shop.store, "k").await, snapshot(&shop, "repeatable read").await);
        shop.prepare("k", token).await.unwrap().commit().await.unwrap();
        completed(&shop.store, "k", token, "paid").await;
        late.execute(shop.statement("k", token).await).await.unwrap_err();
        assert_eq!(count(&shop, "k", token).await, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_under_way_holds_off_a_takeover_and_a_release_but_no_other_key() {
    futures_util::future::join_all(ReceiptShop::servers().await.map(async |shop| {
        let (old, other) = (claimed(&shop.store, "k").await, claimed(&shop.store, "j").await);
        shop.end_lease("k").await;
        let tx = shop.prepare("k", old).await.unwrap();
        completed(&shop.store, "j", other, "paid").await;
        claimed(&shop.store, "l").await;
        assert_eq!(take_over(&shop, "k", old).await, None);
        let (layer, id) = (shop.layer(), id("k"));
        let release = until("the release ends", async || layer.release(&id).await.ok());
        let (released, committed) = tokio::join!(release, tx.commit());
        committed.unwrap();
        assert_eq!(released, Settled::HasReceipt);
    }))
    .await;
}
