//! Receipts behind a pooler, and with other drivers for PostgreSQL.

use std::{fs, process::Command, sync::Arc};

use futures_util::future::join_all;
use support::{
    postgres::{PgBouncer, Server},
    sql::SqlPool,
};
use tower_idempotency::PostgresStore;

use super::app::{ReceiptShop, charge, charge_and_fail};

#[tokio::test(flavor = "multi_thread")]
async fn receipts_work_behind_pgbouncer_in_transaction_mode() {
    let database = Server::shared().database().await;
    let pooler = PgBouncer::start(&database);
    let direct = ReceiptShop::create(database.url().to_owned(), database).await;
    let store = PostgresStore::connect(pooler.url()).await.unwrap().without_prepared_statements();
    store.migrate_receipts().await.unwrap();
    let mut shop = ReceiptShop::open(pooler.url());
    shop.store = Arc::new(store);
    let keys = ["a", "b", "c", "d", "e", "f"];
    assert_eq!(join_all(keys.map(|key| shop.post(key, charge_and_fail))).await, [503; 6]);
    assert_eq!(join_all(keys.map(|key| shop.post(key, charge))).await, [200; 6]);
    assert_eq!(direct.charges().await, keys);
    assert_eq!(shop.pool.text("show idle_in_transaction_session_timeout").await, "0");
}

#[cfg(feature = "full")]
#[ignore = "`just test` builds the program"]
#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_each_driver_commits_once_with_the_store_on_tls() {
    let (server, folder) = (Server::own(), support::sqlite::Folder::new());
    let database = server.database().await;
    let (pool, certificate) = (database.pool(1).await, folder.path().join("root.crt"));
    // The server creates its key, because it accepts only a file of its own.
    pool.run(
        "create table printed (line text); copy printed from program 'openssl req -x509 -newkey rsa:2048 -nodes \
         -keyout server.key -out server.crt -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
         -addext basicConstraints=critical,CA:FALSE'",
    )
    .await;
    fs::write(&certificate, pool.text("select pg_read_file('server.crt')").await).unwrap();
    pool.run("alter system set ssl = on").await;
    server.stop().await;
    server.start().await;
    assert!(Command::new(support::drivers_program()).arg(database.url()).arg(certificate).status().unwrap().success());
}

/// The cases are in `payments.rs`, `payouts.rs` and `runbook.rs` of `tests/libraries/drivers/existing`.
#[ignore = "`just test` builds the program"]
#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_an_existing_handler_charges_once_and_leaves_no_key_stuck() {
    let database = Server::shared().database().await;
    assert!(Command::new(support::drivers_program()).args(["--payments", database.url()]).status().unwrap().success());
}
