//! A missing privilege on the receipts table is reported, and never causes the release of a key that has a receipt.

use support::{
    calls::{DAY, LONG, answer, assert_mentions, claim, claimed, id, told},
    sql::{Kind, SERVERS},
};
use tower_idempotency::{
    Settled, Store,
    store::{Claimed, Fenced, Token},
};

use super::{
    app::{ReceiptShop, layer},
    sessions::REPLICA,
    setup::{pay, says},
};

/// Checks that the store itself names the privilege, and does not pass on the server's "denied".
#[track_caller]
fn assert_lacks_select(error: &str) {
    assert_mentions(error, &["SELECT", "idempotency_keys_receipts"]);
    assert!(!error.contains("denied"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_may_not_read_receipts_frees_no_key_that_has_one() {
    for shop in ReceiptShop::servers().await {
        let ((clerk, account), token) = (shop.clerk().await, claimed(&shop.store, "k").await);
        shop.prepare("k", token).await.unwrap().commit().await.unwrap();
        shop.end_lease("k").await;
        let refused = layer(clerk.store.clone()).release(&id("k")).await.unwrap_err();
        assert!(told(&refused).contains("idempotency_keys_receipts"), "{}", told(&refused));
        assert_eq!(shop.store.receipts(&id("k"), token).await.unwrap(), Some(vec![answer("k")]));

        shop.pool.run(&format!("grant insert on idempotency_keys_receipts to {account}")).await;
        assert_lacks_select(&told(&clerk.store.check().await.unwrap_err()));
        shop.pool.run(&format!("grant select on idempotency_keys_receipts to {account}")).await;
        clerk.store.check().await.unwrap();
        assert_eq!(layer(clerk.store.clone()).release(&id("k")).await.unwrap(), Settled::HasReceipt);
        shop.pool.run(&format!("revoke select on idempotency_keys_receipts from {account}")).await;
        clerk.store.check().await.unwrap_err();
        layer(clerk.store.clone()).release(&id("k")).await.unwrap_err();
        assert_eq!(shop.count_receipts().await, 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_receipts_the_rights_on_the_records_are_enough() {
    for kind in SERVERS {
        let shop = ReceiptShop::without_receipts(*kind).await;
        let store = shop.clerk().await.0.store;
        store.check().await.unwrap();
        let (token, done) = (claimed(&store, "k").await, claimed(&store, "done").await);
        let _ = store.complete(&id("done"), done, &answer("paid"), DAY).await.unwrap();
        assert_eq!(store.release(&id("done"), done).await.unwrap(), Fenced::Lost);
        assert_eq!(store.release(&id("k"), Token::random()).await.unwrap(), Fenced::Lost);
        assert_eq!(store.renew(&id("k"), token, LONG, None).await.unwrap(), Fenced::Applied);
        assert_eq!(store.release(&id("k"), token).await.unwrap(), Fenced::Applied);
        assert_eq!(shop.pool.number("select count(*) from idempotency_keys").await, 1);
        assert!(matches!(store.claim(&id("k"), &claim()).await.unwrap(), Claimed::Acquired { attempt: 1 }));
    }
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn check_on_postgres_fails_if_row_security_hides_receipts_or_foreign_keys_are_off() {
    let shop = ReceiptShop::on(Kind::Postgres).await;
    let (clerk, account) = shop.clerk().await;
    let table = "idempotency_keys_receipts";
    shop.pool
        .run(&format!("grant select on {table} to {account}; alter table {table} enable row level security"))
        .await;
    assert_lacks_select(&told(&clerk.store.keeps_receipts().await.unwrap_err()));
    shop.pool.run(&format!("create policy everything on {table} to {account} using (true)")).await;
    clerk.store.check().await.unwrap();
    shop.pool.run(&format!("alter role {account} {REPLICA}")).await;
    let refused = told(&ReceiptShop::open(&clerk.url).store.check().await.unwrap_err());
    assert!(refused.contains("session_replication_role"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_right_is_named_and_the_documented_ones_are_enough() {
    for shop in ReceiptShop::servers().await {
        let ((scheme, rest), user) = (shop.url.split_once("://").unwrap(), format!("clerk{}", fastrand::u64(..)));
        let account = if scheme == "mysql" { format!("{user}@'127.0.0.1'") } else { user.clone() };
        let grant = async |what| shop.pool.run(&format!("grant {what} to {account}")).await;
        shop.pool.run(&format!("create user {account}")).await;
        grant("insert on charges").await;
        grant("select on idempotency_keys").await;
        let clerk = ReceiptShop::open(&format!("{scheme}://{user}@{}", rest.split_once('@').unwrap().1));
        says(pay(shop.store.clone(), &clerk).await, "denied");
        grant("insert on idempotency_keys_receipts").await;
        assert_eq!(pay(shop.store.clone(), &clerk).await, "paid");

        shop.pool.run("delete from idempotency_keys").await;
        grant("insert, update, delete on idempotency_keys").await;
        assert_lacks_select(&pay(clerk.store.clone(), &shop).await);
        grant("select on idempotency_keys_receipts").await;
        assert_eq!(pay(clerk.store.clone(), &shop).await, "paid");
        assert_eq!(shop.charges().await.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_for_a_user_without_any_right_on_the_receipts() {
    for shop in ReceiptShop::servers().await {
        assert_lacks_select(&told(&shop.clerk().await.0.store.check().await.unwrap_err()));
        shop.pool.run("drop table idempotency_keys_receipts").await;
        shop.pool.store().migrate().await.unwrap();
        shop.clerk().await.0.store.check().await.unwrap();
    }
}
