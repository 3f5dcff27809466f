//! A `Once` that lives for one job closes no connection of its store, and its purge crowds out no claim.

use sqlx::{Pool, pool::PoolOptions};
use support::{
    databases::{Hosted, Server},
    proxy::Proxy,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::Once;

async fn jobs_share_their_connections<DB: Hosted>()
where
    Pool<DB>: SqlPool,
{
    let database = Server::<DB>::shared().database().await;
    let proxy = Proxy::before(([127, 0, 0, 1], database.port).into()).await;
    let url = database.url().replacen(&format!(":{}/", database.port), &format!(":{}/", proxy.port()), 1);
    let pool = PoolOptions::<DB>::new().acquire_timeout(PATIENCE).connect_lazy(&url).unwrap();
    let store = pool.store();
    store.migrate().await.unwrap();
    for job in 0..200 {
        let once = Once::new(store.clone()).store_timeout(PATIENCE);
        // A resumable one starts the recovery scan beside the purge.
        let once = if job % 2 == 0 { once } else { once.resumable() };
        once.key_from("jobs", job).run(async |_| Ok::<_, ()>(())).await.unwrap();
    }
    assert!(proxy.opened() <= 20, "{} connections", proxy.opened());
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn a_once_for_each_job_opens_no_connection_for_each_job_on_mysql() {
    jobs_share_their_connections::<sqlx::MySql>().await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_once_for_each_job_opens_no_connection_for_each_job_on_postgres() {
    jobs_share_their_connections::<sqlx::Postgres>().await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn slow_purges_of_many_jobs_leave_connections_for_the_claims() {
    let database = Server::<sqlx::Postgres>::shared().database().await;
    let admin = database.pool(1).await;
    let store = database.pool(2).await.store();
    store.migrate().await.unwrap();
    // Each purge waits for a lock that this test holds.
    let wait = r"
        create function wait() returns trigger language plpgsql as
            'begin perform set_config(''lock_timeout'', ''0'', true), pg_advisory_xact_lock_shared(7); return null; end';
        create trigger wait before delete on idempotency_keys for each statement execute function wait();
        select pg_advisory_lock(7)";
    admin.run(wait).await;
    for job in 0..20 {
        let once = Once::new(store.clone()).store_timeout(PATIENCE);
        once.key_from("jobs", job).run(async |_| Ok::<_, ()>(())).await.unwrap();
    }
    let waiting =
        r"select count(*) from pg_stat_activity where datname = current_database() and wait_event = 'advisory'";
    let waiting: i64 = sqlx::query_scalar(waiting).fetch_one(&admin).await.unwrap();
    assert!(waiting <= 1, "{waiting} purges hold a connection");
}
