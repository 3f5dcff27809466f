//! Which locks a MySQL store waits for, and for how long.

use std::{pin::pin, time::Duration};

use futures_util::future::try_join_all;
use sqlx::MySqlPool;
use support::{
    calls::{LONG, claimed, id, until},
    mysql::{IN_TRANSACTION, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::{Home, Kind, SqlPool},
};
use tower_idempotency::{
    MySqlStore, Store,
    store::{Fenced, Lease},
};

/// Damages the tables, and migrates while a transaction uses them. It ends once so many migrations wait for its lock.
async fn migrate_beside_a_transaction(damage: &str, instances: i64) {
    let home = Home::on(Kind::MySql).await;
    let pool = home.pool(2).await;
    pool.store().migrate_receipts().await.unwrap();
    pool.run(&format!("alter table idempotency_keys_receipts {damage}")).await;
    let long = pool.hold("select count(*) from idempotency_keys_receipts").await;

    let mut stores = Vec::new();
    for _ in 0..instances {
        stores.push(home.pool(1).await.store());
    }
    // A request for a lock shows briefly even if it does not wait.
    let waiting = "select count(*) from information_schema.processlist \
        where db = database() and state like '%metadata lock' /*M!100600 and time_ms > 200 */";
    let mut migrations = pin!(try_join_all(stores.iter().map(|store| store.migrate())));
    tokio::select! {
        early = &mut migrations => panic!("the migrations have not waited: {early:?}"),
        () = until("they wait", async || (pool.number(waiting).await == instances).then_some(())) => drop(long),
    }
    migrations.await.unwrap();
    pool.store().check().await.unwrap();
}

/// On a busy table, a migration that never queued for the lock would never get it.
#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_keeps_finding_its_table_in_use_queues_for_the_lock() {
    migrate_beside_a_transaction("drop foreign key idempotency_keys_record", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_succeeds_if_another_instance_has_made_its_change_first() {
    migrate_beside_a_transaction("add key (scope, idempotency_key), drop primary key", 2).await;
}

/// Writes queue behind a change that waits. But an index build needs the lock again at its end, so on a busy table a
/// build that did not wait would be wasted.
#[tokio::test]
async fn on_mariadb_only_an_index_build_waits_for_its_lock_at_the_first_try() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let pool = MySqlPool::connect_lazy_with(MySqlStore::options(database.url()).unwrap().port(proxy.port()));
    let store = MySqlStore::new(pool.clone()).own_connections(0);
    store.migrate_receipts().await.unwrap();
    for (damage, waits) in [
        ("idempotency_keys drop key purge_at", true),
        ("idempotency_keys_receipts drop foreign key idempotency_keys_record", Server::is_mysql()),
    ] {
        pool.run(&format!("alter table {damage}")).await;
        let sent = proxy.round_trips(async { store.migrate().await.unwrap() }).await;
        let mut texts = sent.iter().map(|bytes| String::from_utf8_lossy(bytes));
        let first_try = texts.find(|text| text.contains("alter table")).unwrap();
        assert!(first_try.contains(&format!("session lock_wait_timeout = {}", u8::from(waits))), "{first_try}");
    }
}

#[tokio::test]
async fn a_locked_record_delays_the_other_writes_of_its_batch_by_one_lock_wait() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let pool = MySqlPool::connect_lazy_with(MySqlStore::options(database.url()).unwrap().port(proxy.port()));
    let _held = try_join_all((0..pool.options().get_max_connections()).map(|_| pool.acquire())).await.unwrap();
    let store = MySqlStore::new(pool).statement_time(PATIENCE);
    store.migrate().await.unwrap();
    let locked = (id("a locked"), claimed(&store, "a locked").await);
    let free = (id("b free"), claimed(&store, "b free").await);
    let lock = "select 1 from idempotency_keys where scope = 'tenant' and idempotency_key = 'a locked' for update";
    let lock = database.pool(1).await.hold(lock).await;

    let lease = Lease { term: 8 * PATIENCE, ..LONG };
    let sent = proxy.round_trips(async {
        let (late, ()) = tokio::join!(store.renew(&locked.0, locked.1, lease, None), async {
            assert_eq!(store.renew(&free.0, free.1, lease, None).await.unwrap(), Fenced::Applied);
            drop(lock);
        });
        assert_eq!(late.unwrap(), Fenced::Applied);
    });
    let sent = Vec::from_iter(sent.await.iter().map(|bytes| String::from_utf8_lossy(bytes).into_owned()));
    let updates = sent.iter().filter(|text| text.contains("lease_until ="));
    let keys = Vec::from_iter(updates.map(|text| ["a locked", "b free"].map(|key| text.contains(&hex::encode(key)))));
    assert_eq!(keys[..2], [[true, true], [false, true]]);
}

/// Its first try could arrive late, and end the lease again after a later renewal.
#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_that_ends_a_lease_is_not_sent_again_while_it_waits() {
    let database = Server::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let pool = MySqlPool::connect_lazy_with(MySqlStore::options(database.url()).unwrap().port(proxy.port()));
    pool.store().migrate().await.unwrap();
    let token = claimed(&pool.store(), "k").await;
    let store = MySqlStore::new(pool).statement_time(Duration::from_secs(1));
    let locker = database.pool(1).await;
    locker.run("lock tables idempotency_keys read").await;
    let ended = Lease { term: Duration::ZERO, ..LONG };
    let sent = proxy.round_trips(async { _ = store.renew(&id("k"), token, ended, None).await.unwrap_err() }).await;
    locker.close().await;
    assert_eq!(sent.iter().filter(|bytes| String::from_utf8_lossy(bytes).contains("lease_until =")).count(), 1);
}

#[tokio::test]
async fn a_purge_that_cannot_read_the_rows_it_has_locked_leaves_no_transaction_in_the_pool() {
    let database = Server::shared().database().await;
    let pool = database.pool(1).await;
    let store = MySqlStore::new(pool.clone()).own_connections(0);
    store.migrate().await.unwrap();
    claimed(&store, "k").await;
    pool.run("update idempotency_keys set expires_at = '2020-01-01', purge_at = '2020-01-01'").await;

    // The statement succeeds, but the driver cannot parse a number in this encoding. Only MariaDB encodes that number.
    let is_mariadb = pool.text("select version()").await.contains("MariaDB");
    pool.run("set character_set_results = utf16").await;
    let purged = store.purge(1).await;
    if is_mariadb {
        assert!(purged.unwrap_err().is_damaged());
    } else {
        assert_eq!(purged.unwrap(), 1);
    }

    pool.run("set character_set_results = utf8mb4").await;
    assert_eq!(pool.number(&format!("select {IN_TRANSACTION}")).await, 0);
    if is_mariadb {
        until("the record is unlocked", async || (store.purge(1).await.unwrap() == 1).then_some(())).await;
    }
}
