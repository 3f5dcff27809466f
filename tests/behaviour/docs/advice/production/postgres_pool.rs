//! The `lock_timeout` of the example's pool, and what it does to a migration.

use sqlx::PgPool;
use support::{
    calls::until,
    postgres::{Database, Server},
    prelude::*,
    sql::SqlPool,
};

use super::example;

const CREATE_INDEX: &str = "create unique index concurrently if not exists one on orders (id)";
const INVALID_INDEXES: &str = "select indexrelid::regclass from pg_index where not indisvalid";

fn printed_pool(database: &Database) -> PgPool {
    let options = example::pool(database.url().parse().unwrap()).options().clone();
    options.acquire_timeout(PATIENCE).connect_lazy(database.url()).unwrap()
}

#[tokio::test]
async fn the_pool_sets_a_lock_timeout_unless_the_role_has_one() {
    let database = Server::shared().database().await;
    let pool = printed_pool(&database);
    assert_eq!(pool.text("show lock_timeout").await, "15s");
    pool.run(&format!("alter role postgres in database {} set lock_timeout = '7s'", database.name)).await;
    assert_eq!(printed_pool(&database).text("show lock_timeout").await, "7s");
}

#[ignore = "it waits for real timeouts, so `just release-check` runs it"]
#[tokio::test]
async fn a_migration_that_waits_leaves_an_invalid_index_only_on_the_pool() {
    let advised = Server::shared().database().await;
    let control = Server::shared().database().await;
    let own = advised.pool(3).await;
    let pool = printed_pool(&control);
    let mut writers = Vec::new();
    for pool in [&own, &pool] {
        pool.run("create table orders (id int)").await;
        writers.push(pool.hold("insert into orders values (1)").await);
    }
    let on_the_pool = async {
        let waiting =
            "select count(*) from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
        until("the other migration waits", async || (own.number(waiting).await > 0).then_some(())).await;
        let error = pool.try_run(CREATE_INDEX).await.unwrap_err();
        assert_eq!(error.as_database_error().unwrap().code().unwrap(), "55P03");
        drop(writers);
    };
    tokio::join!(own.run(CREATE_INDEX), on_the_pool);
    assert_eq!(own.column(INVALID_INDEXES, 0).await, [""; 0]);

    pool.run(CREATE_INDEX).await;
    assert_eq!(pool.column(INVALID_INDEXES, 0).await, ["one"]);
    control.pool(1).await.run("reindex index concurrently one").await;
    assert_eq!(pool.column(INVALID_INDEXES, 0).await, [""; 0]);
}
