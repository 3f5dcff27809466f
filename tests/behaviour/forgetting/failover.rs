//! After a failover, `erase_scope` does not trust the old primary, which lacks the newest records.

use support::{
    calls::{all_records, claimed, completed, until},
    prelude::*,
    proxy::Proxy,
};

const RESPONSES: u64 = 40;

async fn fill(store: impl Store) {
    for key in (0..RESPONSES).map(|key| key.to_string()) {
        completed(&store, &key, claimed(&store, &key).await, "Anna").await;
    }
}

/// The erasure may fail, but its first success has to be complete.
async fn assert_erases_all(store: impl Store) {
    let layer = IdempotencyLayer::new(store).store_timeout(PATIENCE);
    let erased = until("the scope is erased", async || layer.erase_scope(&"tenant".into()).await.ok()).await;
    assert_eq!((erased.completed, erased.left()), (RESPONSES, 0));
}

#[cfg(feature = "redis")]
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_client_that_reads_from_replicas_lists_and_erases_on_the_new_primary() {
    use redis::{cluster::ClusterClient, cluster_read_routing::RandomReplicaStrategy};
    use support::redis_server::Cluster;
    use tower_idempotency::RedisStore;

    let mut cluster = Cluster::start(true);
    let client = ClusterClient::builder(cluster.urls()).read_routing_strategy(RandomReplicaStrategy).build().unwrap();
    // Each store has a connection of its own, because any redirected call corrects the driver's routes.
    let listing = RedisStore::connect_cluster(client.clone()).await.unwrap();
    let erasing = RedisStore::connect_cluster(client).await.unwrap();
    // The old primary cannot catch up, as during a long synchronization.
    cluster.replicas[0].command::<()>(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    cluster.fail_over(0);
    fill(cluster.store().await).await;
    assert!(cluster.primaries[0].command::<usize>(&["DBSIZE"]) > cluster.replicas[0].command::<usize>(&["DBSIZE"]));

    assert_eq!(all_records(&listing).await.len() as u64, RESPONSES);
    assert_erases_all(erasing).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn an_open_connection_to_a_demoted_redis_does_not_hide_records() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let old = Server::start(&[]);
    let new = Server::start(&[]);
    let endpoint = Proxy::before(old.address()).await;
    let store = RedisStore::connect(("127.0.0.1", endpoint.port())).await.unwrap();
    // redis-rs reconnects only after the store has closed the connection.
    let client = redis::Client::open(("127.0.0.1", endpoint.port())).unwrap();
    let manager = until("redis-rs has connected", async || client.get_connection_manager().await.ok()).await;
    new.command::<()>(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    old.command::<()>(&["REPLICAOF", "127.0.0.1", &new.port.to_string()]);
    endpoint.lead_to(new.address());
    fill(RedisStore::new(new.connect_patiently().await)).await;

    assert!(all_records(&store).await.is_empty(), "an operator can still list a replica");
    assert_erases_all(store).await;
    new.command::<()>(&["FLUSHALL"]);
    fill(RedisStore::new(new.connect_patiently().await)).await;
    assert_erases_all(RedisStore::new(manager)).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn a_redis_that_is_demoted_during_the_scan_does_not_hide_records() {
    use support::redis_server::Server;
    use tower_idempotency::RedisStore;

    let old = Server::start(&[]);
    let new = Server::start(&[]);
    old.command::<()>(&["EVAL", "for n = 1, 20000 do redis.call('SET', n, '') end", "0"]);
    new.command::<()>(&["ACL", "SETUSER", "default", "-psync", "-sync"]);
    let endpoint = Proxy::before(old.address()).await;
    let store = RedisStore::connect(("127.0.0.1", endpoint.port())).await.unwrap();
    endpoint.lead_to(new.address());
    fill(RedisStore::new(new.connect_patiently().await)).await;

    // This is polled between any two pages.
    let demote = async {
        while !old.command::<String>(&["INFO", "commandstats"]).contains("cmdstat_scan") {
            tokio::task::yield_now().await;
        }
        old.command::<()>(&["REPLICAOF", "127.0.0.1", &new.port.to_string()]);
    };
    tokio::join!(assert_erases_all(store), demote);
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn an_open_connection_to_a_demoted_postgres_does_not_hide_records() {
    use support::postgres::{Server, Standby};
    use tower_idempotency::PostgresStore;

    let connect =
        async |port: u16| PostgresStore::connect(&format!("postgres://postgres@127.0.0.1:{port}")).await.unwrap();
    let old = Server::own();
    let endpoint = Proxy::before(([127, 0, 0, 1], old.port()).into()).await;
    let store = connect(endpoint.port()).await;
    store.migrate().await.unwrap();
    let mut new = Standby::of(&old);
    assert!(all_records(&store).await.is_empty());
    old.demote().await;
    new.promote();
    endpoint.lead_to(([127, 0, 0, 1], new.port).into());
    fill(connect(new.port).await).await;

    assert_erases_all(store).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_write_on_the_new_postgres_primary_does_not_vouch_for_the_pools_connections_to_the_old_one() {
    use sqlx::postgres::PgPoolOptions;
    use support::postgres::{Server, Standby};
    use tower_idempotency::PostgresStore;

    let url = |port: u16| format!("postgres://postgres@127.0.0.1:{port}");
    let old = Server::own();
    let endpoint = Proxy::before(([127, 0, 0, 1], old.port()).into()).await;
    let pool = PgPoolOptions::new().max_connections(2).connect_lazy(&url(endpoint.port())).unwrap();
    let store = PostgresStore::new(pool.clone()).own_connections(0);
    store.migrate().await.unwrap();
    let mut new = Standby::of(&old);
    assert!(all_records(&store).await.is_empty());
    let mut on_old = pool.acquire().await.unwrap();
    pool.acquire().await.unwrap().close().await.unwrap();
    old.demote().await;
    new.promote();
    endpoint.lead_to(([127, 0, 0, 1], new.port).into());
    fill(PostgresStore::connect(&url(new.port)).await.unwrap()).await;
    let mut on_new = pool.acquire().await.unwrap();
    // The pool hands its connections out in this order.
    on_old.return_to_pool().await;
    on_new.return_to_pool().await;

    assert_erases_all(store).await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn an_open_connection_to_a_demoted_mysql_does_not_hide_records() {
    use support::{mysql::Server, sql::SqlPool};
    use tower_idempotency::MySqlStore;

    let connect = async |port: u16| {
        let store = MySqlStore::connect(&format!("mysql://shop@127.0.0.1:{port}/shop")).await.unwrap();
        store.migrate().await.unwrap();
        store
    };
    let old = Server::own();
    let new = Server::own();
    for server in [&old, &new] {
        let admin = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
        admin.run("create database shop; create user shop; grant all on shop.* to shop").await;
    }
    let endpoint = Proxy::before(([127, 0, 0, 1], old.port()).into()).await;
    let store = connect(endpoint.port()).await;
    assert!(all_records(&store).await.is_empty());
    old.demote().await;
    endpoint.lead_to(([127, 0, 0, 1], new.port()).into());
    fill(connect(new.port()).await).await;

    assert_erases_all(store).await;
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn an_empty_scope_is_erased_on_a_primary_that_rejects_writes() {
    let server = support::redis_server::Server::start(&["--min-replicas-to-write", "1"]);
    let layer = IdempotencyLayer::new(tower_idempotency::RedisStore::new(server.connect_patiently().await));
    assert_eq!(layer.store_timeout(PATIENCE).erase_scope(&"tenant".into()).await.unwrap().left(), 0);
}
