//! After a switchover, writes move to the new primary, even while readers keep every pooled connection busy.
//!
//! One server simulates both primaries: the pool's existing connections are read-only, and new connections can write.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use futures_util::future::join_all;
use sqlx::{Database, Pool, pool::PoolOptions};
use support::{
    calls::until,
    sockets::PATIENCE,
    sql::{Kind, SqlPool, SqlStore},
};
use tokio::task::JoinSet;

use super::app::{CommitShop, Do::Insert, Driver};

const CONNECTIONS: u32 = 10;
const ORDERS: usize = 6;

/// What writes on the connections of the saturated pool.
#[derive(Debug, Clone, Copy)]
enum Writer {
    Commit,
    Transaction,
    Store,
}

/// Also returns a counter of the connections that the pool has opened.
async fn full_pool<DB: Database>(url: &str) -> (Pool<DB>, Arc<AtomicU32>) {
    let opened = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&opened);
    let options = PoolOptions::new().max_connections(CONNECTIONS).after_connect(move |_, _| {
        counter.fetch_add(1, Relaxed);
        Box::pin(async { Ok(()) })
    });
    let pool = options.acquire_timeout(PATIENCE).connect_lazy(url).unwrap();
    assert!(join_all((0..CONNECTIONS).map(|_| pool.acquire())).await.iter().all(Result::is_ok));
    (pool, opened)
}

/// Retries each order until it is booked, and returns how many requests have failed.
async fn failures(
    shop: &CommitShop,
    pool: impl Driver + 'static,
    opened: &AtomicU32,
    store: impl SqlStore,
    writer: Writer,
) -> usize {
    let (mut shop, pool, mut readers) = (shop.clone(), Arc::new(pool), JoinSet::new());
    let read = if pool.kind() == Kind::MySql { "select sleep(0.01)" } else { "select pg_sleep(0.01)" };
    for pool in vec![Arc::clone(&pool); CONNECTIONS as usize + 4] {
        readers.spawn(async move {
            loop {
                let _ = pool.try_run(read).await;
            }
        });
    }
    shop.store = Arc::new(store);
    if !matches!(writer, Writer::Store) {
        shop.pool = pool;
    }
    let mut failures = 0;
    for key in (0..ORDERS).map(|_| uuid::Uuid::new_v4().to_string()) {
        let order = async || match writer {
            Writer::Transaction => shop.transact(&key, "insert into writes values ('seat')", 201).await,
            Writer::Commit | Writer::Store => shop.book(&key, vec![Insert("seat")]).await,
        };
        while order().await != 201 {
            failures += 1;
            assert!(failures <= 2 * CONNECTIONS as usize, "{writer:?} stays on the old primary");
            // The store detects the switchover during the rollback, which may finish after the response.
            until("a connection is replaced", async || (opened.load(Relaxed) > CONNECTIONS).then_some(())).await;
        }
    }
    assert_eq!(shop.other.column("select name from writes", 0).await, ["seat"; ORDERS]);
    shop.other.run("delete from writes").await;
    failures
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_saturated_mysql_pool_leaves_the_old_primary_and_no_request_fails() {
    use sqlx::MySql;
    use support::{databases::Hosted, mysql};
    use tower_idempotency::MySqlStore;

    let server = mysql::Server::of(MySql::program(false));
    let database = server.database().await;
    let root = database.pool(4).await;
    let shop = CommitShop::with_receipts(root.clone(), root.clone(), ()).await;
    server.demote().await;
    let right = if mysql::Server::is_mysql() { "super" } else { "read_only admin" };
    let mut failed = Vec::new();
    for writer in [Writer::Commit, Writer::Transaction, Writer::Store] {
        let user = format!("user_{writer:?}");
        root.run(&format!("create user {user}; grant all on {}.* to {user}", database.name)).await;
        let (pool, opened) = full_pool::<MySql>(&database.url().replace("root@", &format!("{user}@"))).await;
        root.run(&format!("grant {right} on *.* to {user}")).await;
        let store = match writer {
            Writer::Commit => MySqlStore::new(root.clone()),
            Writer::Transaction => MySqlStore::new(pool.clone()),
            Writer::Store => MySqlStore::new(pool.clone()).own_connections(0),
        };
        failed.push(failures(&shop, pool, &opened, store, writer).await);
    }
    assert_eq!(failed, [0; 3]);
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_commit_stops_reconnecting_while_mysql_stays_read_only_and_its_retry_books_once() {
    use sqlx::MySql;
    use support::{databases::Hosted, mysql};

    let server = mysql::Server::of(MySql::program(false));
    let database = server.database().await;
    let root = database.pool(4).await;
    let mut shop = CommitShop::with_receipts(root.clone(), root.clone(), ()).await;
    root.run(&format!("create user seller; grant all on {}.* to seller", database.name)).await;
    let (pool, opened) = full_pool::<MySql>(&database.url().replace("root@", "seller@")).await;
    shop.pool = Arc::new(pool);
    server.demote().await;

    let flood = until("the commit ends", async || (opened.load(Relaxed) > 5 * CONNECTIONS).then_some(()));
    tokio::select! {
        // The shop responds to each database error with 422.
        status = shop.book("k", vec![Insert("seat")]) => assert_eq!(status, 422),
        () = flood => panic!("the commit keeps reconnecting"),
    }

    root.run("set global read_only = 0").await;
    assert_eq!(shop.book("k", vec![Insert("seat")]).await, 201);
    assert_eq!(shop.take_rows().await, ["seat"]);
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_saturated_postgres_pool_leaves_the_old_primary_after_one_failed_request() {
    use sqlx::Postgres;
    use support::postgres;
    use tower_idempotency::{Isolation, PostgresStore};

    let database = postgres::Server::shared().database().await;
    let (root, admin) = (database.pool(4).await, database.pool(1).await);
    let shop = CommitShop::with_receipts(root.clone(), root.clone(), ()).await;
    root.run("grant all on all tables in schema public to shop").await;
    let alter = format!("alter database {}", database.name);
    let mut failed = Vec::new();
    for (writer, level, parameters) in [
        (Writer::Commit, Isolation::ReadCommitted, ""),
        (Writer::Commit, Isolation::Serializable, ""),
        (Writer::Transaction, Isolation::ReadCommitted, ""),
        (Writer::Store, Isolation::ReadCommitted, ""),
        // This role may not end the session.
        (Writer::Commit, Isolation::ReadCommitted, "?options[role]=shop"),
    ] {
        admin.run(&format!("{alter} set default_transaction_read_only = on")).await;
        let (pool, opened) = full_pool::<Postgres>(&format!("{}{parameters}", database.url())).await;
        admin.run(&format!("{alter} reset default_transaction_read_only")).await;
        let store = match writer {
            Writer::Commit => PostgresStore::new(root.clone()),
            Writer::Transaction => PostgresStore::new(pool.clone()),
            Writer::Store => PostgresStore::new(pool.clone()).own_connections(0),
        };
        failed.push(failures(&shop, pool, &opened, store.isolation(level), writer).await);
        println!("{failed:?}");
    }
    assert!(failed.iter().all(|failures| *failures <= 1), "{failed:?}");
}

/// A standby already rejects the `begin` of a serializable transaction, and with another error than for a write.
#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn a_serializable_commit_leaves_a_standby_and_does_not_fail() {
    use support::{postgres, proxy::Proxy};
    use tower_idempotency::{Isolation, PostgresStore};

    let primary = postgres::Server::own();
    let root = primary.database().await.pool(4).await;
    let mut shop = CommitShop::with_receipts(root.clone(), root.clone(), ()).await;
    let standby = postgres::Standby::of(&primary);
    let proxy = Proxy::before(([127, 0, 0, 1], standby.port).into()).await;
    let options = (*root.connect_options()).clone().port(proxy.port());
    shop.pool = Arc::new(root.options().clone().max_connections(1).connect_with(options).await.unwrap());
    shop.store = Arc::new(PostgresStore::new(root).isolation(Isolation::Serializable));

    proxy.lead_to(([127, 0, 0, 1], primary.port()).into());
    assert_eq!(shop.book("k", vec![Insert("seat")]).await, 201);
    assert_eq!(shop.take_rows().await, ["seat"]);
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_store_that_borrows_a_read_only_connection_closes_the_idle_ones_and_keeps_the_new_ones() {
    use support::calls::{claimed, kept};
    use tower_idempotency::{PostgresStore, Store};

    let database = support::postgres::Server::shared().database().await;
    let admin = database.pool(1).await;
    admin.store().migrate().await.unwrap();
    admin.run(&format!("alter database {} set default_transaction_read_only = on", database.name)).await;
    let (pool, opened) = full_pool::<sqlx::Postgres>(database.url()).await;
    admin.run(&format!("alter database {} reset default_transaction_read_only", database.name)).await;
    let store = PostgresStore::new(pool.clone()).own_connections(0);
    assert_eq!(kept(&store, "k").await, None);
    until("the pool is idle", async || (pool.num_idle() == CONNECTIONS as usize).then_some(())).await;

    let busy = pool.acquire().await.unwrap();
    assert!(store.purge(1).await.unwrap_err().is_unavailable());
    let read_only = pool.on_each_connection(CONNECTIONS - 1, "show default_transaction_read_only", "select 1").await;
    assert_eq!(read_only, ["off"; CONNECTIONS as usize - 1]);

    // The old connection that was busy is tested before its next use.
    let new = join_all((1..CONNECTIONS).map(|_| pool.acquire())).await;
    drop(busy);
    assert_eq!(store.purge(1).await.unwrap(), 0);
    drop(new);

    let before = opened.load(Relaxed);
    claimed(&store, "k").await;
    assert_eq!(opened.load(Relaxed), before);
}
