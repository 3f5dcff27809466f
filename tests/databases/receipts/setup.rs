//! Mistakes are loud, and receipts work through wrappers, a pooler and other drivers.

use std::{env, fs, process::Command, sync::Arc};

use futures_util::future::{join_all, try_join_all};
use support::{
    calls::{id, told},
    postgres::{PgBouncer, Server},
    sql::{Kind, SqlPool},
    sqlite::Folder,
};
use tower_idempotency::{
    CachedStore, EncryptedStore, EncryptionKeys, MemoryStore, MySqlStore, OnOutage, Once, OnceError, PostgresStore,
    Receipt, StepError, Store,
    testing::{Fault, Faulty, Operation},
};

use super::{
    app::{Shop, charge, charge_and_fail, layer},
    sessions::clerk,
};

/// Runs one transaction, and returns its result or the text of its error.
async fn run<F>(store: impl Store, work: impl FnOnce(Receipt<String>) -> F + Send + 'static) -> String
where
    F: Future<Output = sqlx::Result<String>> + Send + 'static,
{
    let once = Once::from(layer(Arc::new(store) as Arc<dyn Store>).on_outage(OnOutage::Proceed));
    match once.key("tenant", "k").run(async |attempt| attempt.commit_once("charge", work).await).await {
        Ok(ran) => ran.into_result(),
        Err(OnceError::Failed(StepError::Store(error))) => told(&error),
        Err(OnceError::Failed(error)) => error.to_string(),
        Err(other) => panic!("{other:?}"),
    }
}

async fn pay(store: impl Store, shop: &Shop) -> String {
    let shop = shop.clone();
    run(store, async move |receipt| shop.charge("paid", receipt).await).await
}

#[track_caller]
fn says(text: String, words: &str) {
    assert!(text.contains(words), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_table_for_receipts_nothing_runs_until_the_migration() {
    for shop in Shop::without_receipts().await {
        says(pay(MemoryStore::new(), &shop).await, "use a SQL store");
        says(pay(shop.store.clone(), &shop).await, "migrate_receipts");
        shop.pool.run("create table idempotency_keys_receipts (other int)").await;
        shop.pool.migrate_receipts().await.unwrap_err();
        shop.pool.run("drop table idempotency_keys_receipts").await;
        try_join_all((0..3).map(|_| shop.pool.migrate_receipts())).await.unwrap();
        shop.store.check().await.unwrap();
        assert_eq!(pay(shop.store.clone(), &shop).await, "paid");
        assert_eq!(shop.charges().await, ["paid"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_mistake_in_the_work_is_an_error_and_the_corrected_work_serves_the_key() {
    for (shop, elsewhere) in Shop::each().await.zip(Shop::each().await) {
        let store = || shop.store.clone();
        says(run(store(), async |_| Ok(String::new())).await, "without calling `Receipt::statement`");
        says(run(store(), async |receipt| Ok(receipt.statement(&String::new()).sql)).await, "not executed");
        for (length, words) in [(1, "not committed"), (2 << 20, "too large")] {
            let forgetful = shop.clone();
            let forget_commit = async move |receipt: Receipt<String>| {
                forgetful
                    .begin("lost")
                    .await?
                    .execute(receipt.statement(&"x".repeat(length)))
                    .await
                    .map(|()| String::new())
            };
            says(run(store(), forget_commit).await, words);
            if shop.pool.kind() == Kind::Postgres {
                // Waits for the rollback, which sqlx sends in the background.
                shop.pool.run("select 1 from idempotency_keys for update").await;
            }
        }
        // The databases of one MySQL server share transactions, so there it would be no mistake.
        if shop.pool.kind() != Kind::MySql {
            let words = if shop.pool.kind() == Kind::Postgres { "another database" } else { "NOT NULL" };
            says(pay(store(), &elsewhere).await, words);
        }
        let down = Faulty::new(store());
        down.fail_all(Operation::Claim, Fault::BeforeEffect);
        says(pay(down, &shop).await, "no record for a receipt");
        assert_eq!(pay(store(), &shop).await, "paid");
        assert_eq!((shop.charges().await.len(), elsewhere.charges().await.len()), (1, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_right_is_named_and_the_documented_ones_are_enough() {
    for shop in Shop::servers().await {
        let ((scheme, rest), user) = (shop.url.split_once("://").unwrap(), format!("clerk{}", fastrand::u64(..)));
        let is_mysql = scheme == "mysql";
        let account = if is_mysql { format!("{user}@'127.0.0.1'") } else { user.clone() };
        let grant = async |what| shop.pool.run(&format!("grant {what} to {account}")).await;
        shop.pool.run(&format!("create user {account}")).await;
        grant("insert on charges").await;
        grant("select on idempotency_keys").await;
        let clerk = Shop::open(&format!("{scheme}://{user}@{}", rest.split_once('@').unwrap().1));
        says(pay(shop.store.clone(), &clerk).await, "denied");
        grant("insert on idempotency_keys_receipts").await;
        assert_eq!(pay(shop.store.clone(), &clerk).await, "paid");

        shop.pool.run("delete from idempotency_keys").await;
        grant("insert, update, delete on idempotency_keys").await;
        says(pay(clerk.store.clone(), &shop).await, if is_mysql { "let it read" } else { "lacks SELECT" });
        grant("select on idempotency_keys_receipts").await;
        assert_eq!(pay(clerk.store.clone(), &shop).await, "paid");
        assert_eq!(shop.charges().await.len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_fails_for_a_user_without_any_right_on_the_receipts() {
    for shop in Shop::servers().await {
        says(told(&clerk(&shop).await.0.store.check().await.unwrap_err()), "lacks SELECT");
        shop.pool.run("drop table idempotency_keys_receipts").await;
        shop.pool.store().migrate().await.unwrap();
        clerk(&shop).await.0.store.check().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_are_encrypted_and_pass_through_the_cache() {
    for shop in Shop::each().await {
        let wrapped =
            |key| CachedStore::new(EncryptedStore::new(shop.store.clone(), EncryptionKeys::new(1, [key; 32])));
        let unread = Faulty::new(wrapped(1));
        unread.fail_all(Operation::Lookup, Fault::BeforeEffect);
        says(pay(unread, &shop).await, "injected");
        shop.pool.run("update idempotency_keys set response_body = null").await;
        let token = shop.store.lookup(&id("k")).await.unwrap().unwrap().token;
        assert!(shop.store.receipts(&id("k"), token).await.unwrap().unwrap()[0].is_sealed());
        says(pay(wrapped(2), &shop).await, "encrypted");
        says(pay(shop.store.clone(), &shop).await, "encrypted");
        assert_eq!(pay(wrapped(1), &shop).await, "paid");
        assert_eq!(shop.charges().await, ["paid"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_work_behind_pgbouncer_in_transaction_mode() {
    let database = Server::shared().database().await;
    let pooler = PgBouncer::start(&database);
    let direct = Shop::create(database.url().to_owned(), database).await;
    let store = PostgresStore::connect(pooler.url()).await.unwrap().without_prepared_statements();
    store.migrate_receipts().await.unwrap();
    let mut shop = Shop::open(pooler.url());
    shop.store = Arc::new(store);
    let keys = ["a", "b", "c", "d", "e", "f"];
    assert_eq!(join_all(keys.map(|key| shop.post(key, charge_and_fail))).await, [503; 6]);
    assert_eq!(join_all(keys.map(|key| shop.post(key, charge))).await, [200; 6]);
    assert_eq!(direct.charges().await, keys);
    assert_eq!(shop.pool.text("show idle_in_transaction_session_timeout").await, "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_opens_from_a_url_or_says_why_not() {
    for shop in Shop::servers().await {
        let (store, error): (Arc<dyn Store>, _) =
            match (MySqlStore::connect(&shop.url).await, PostgresStore::connect(&shop.url).await) {
                (Ok(store), Err(error)) => (Arc::new(store), error),
                (Err(error), Ok(store)) => (Arc::new(store), error),
                both => panic!("{both:?}"),
            };
        says(told(&error), "has to start with");
        assert_eq!(pay(store, &shop).await, "paid");
    }
    let absent = Server::shared().url() + "_absent";
    says(told(&PostgresStore::connect(&absent).await.unwrap_err()), "does not exist");
}

#[ignore = "`scripts/check servers` builds the program"]
#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_each_driver_commits_once_with_the_store_on_tls() {
    let (server, folder) = (Server::own(), Folder::new());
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
    let program = env::var("TOWER_IDEMPOTENCY_DRIVERS").unwrap();
    assert!(Command::new(program).arg(database.url()).arg(certificate).status().unwrap().success());
}

/// The cases are in `checks/drivers/src/existing/payments.rs`.
#[ignore = "`scripts/check servers` builds the program"]
#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_an_existing_handler_charges_once_and_leaves_no_key_stuck() {
    let database = Server::shared().database().await;
    let program = env::var("TOWER_IDEMPOTENCY_DRIVERS").unwrap();
    assert!(Command::new(program).args(["--payments", database.url()]).status().unwrap().success());
}
