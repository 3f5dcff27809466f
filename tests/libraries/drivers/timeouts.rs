//! The pool of `examples/production.rs` on sqlx 0.8, where a `begin` that times out leaves its transaction open.

use std::time::Duration;

use futures_util::FutureExt;
use sqlx::{
    Connection, Executor, PgConnection, PgPool, Row,
    postgres::{PgConnectOptions, PgPoolOptions},
};
use sqlx_0_8 as sqlx;
use tokio::time::timeout;

pub async fn check(url: &str) -> sqlx::Result<()> {
    assert!(keeps_the_next_write(pool(url.parse()?).options().clone(), url).await?);
    assert!(!keeps_the_next_write(PgPoolOptions::new(), url).await?, "without the pool's check, the write is lost");
    reuses_a_healthy_connection(url).await?;

    PgConnection::connect(&format!("{url}?ssl=true&sslaccept=strict")).await?.close().await?;
    let verified = PgConnection::connect(&format!("{url}?sslmode=verify-full")).await;
    assert!(verified.is_err(), "only this spelling rejects a server without a trusted certificate");
    Ok(())
}

async fn reuses_a_healthy_connection(url: &str) -> sqlx::Result<()> {
    let pool = pool(url.parse()?).options().clone().max_connections(1).connect(url).await?;
    let session = || sqlx::query_scalar::<_, i32>("select pg_backend_pid()").fetch_one(&pool);
    let first = session().await?;
    pool.begin().await?.commit().await?;
    drop(pool.begin().await?);
    pool.execute("select 1 / 0").await.expect_err("the divisor is zero");
    assert_eq!(session().await?, first);
    Ok(())
}

/// Cancels a `begin` as a timeout does, and returns whether the next write on that connection is committed.
async fn keeps_the_next_write(options: PgPoolOptions, url: &str) -> sqlx::Result<bool> {
    let pool = options.max_connections(1).connect(url).await?;
    let mut connection = pool.acquire().await?;
    // The reply can arrive within the first poll.
    while connection.begin().now_or_never().is_some() {
        connection.ping().await?;
    }
    drop(connection);
    timed(pool.execute("insert into charges (amount) values (-8)")).await?;
    pool.close().await;
    let deleted = PgConnection::connect(url).await?.execute("delete from charges where amount = -8").await?;
    Ok(deleted.rows_affected() == 1)
}

// A test compares these two functions with those of the example.

fn pool(options: PgConnectOptions) -> PgPool {
    const LIMIT: &str = r"select set_config('lock_timeout', '15s', false)
        where current_setting('lock_timeout') = '0'";
    const IS_IDLE: &str = r"select transaction_timestamp() = statement_timestamp()";
    PgPoolOptions::new()
        .acquire_timeout(Duration::from_secs(5))
        .after_connect(|it, _| Box::pin(async { it.execute(LIMIT).await.map(drop) }))
        .after_release(|it, _| {
            // With `sqlx::query`, the times would differ outside a transaction too.
            let is_idle = timed(it.fetch_one(IS_IDLE));
            Box::pin(async { is_idle.await?.try_get(0) })
        })
        .connect_lazy_with(options)
}

pub async fn timed<T>(call: impl Future<Output = sqlx::Result<T>>) -> sqlx::Result<T> {
    timeout(Duration::from_secs(20), call).await.map_err(std::io::Error::from)?
}
