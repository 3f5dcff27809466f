//! The MySQL pool of `docs/sqlx.md` on sqlx 0.8. The database has an empty table `notes`.

use std::time::Duration;

use futures_util::FutureExt;
use sqlx::{
    Connection, Executor, MySqlConnection, MySqlPool,
    mysql::{MySqlConnectOptions, MySqlPoolOptions},
};
use sqlx_0_8 as sqlx;

use crate::timeouts::timed;

pub async fn check(url: &str) -> sqlx::Result<()> {
    let printed = pool(url.parse()?).options().clone();
    assert!(keeps_the_next_write(printed.clone(), url).await?);
    let is_kept = keeps_the_next_write(MySqlPoolOptions::new(), url).await?;
    assert!(!is_kept, "without the pool's rollback, the write is lost");
    rolls_back_and_reuses_its_connection(printed, url).await?;

    MySqlConnection::connect(&format!("{url}?ssl=true&sslaccept=strict")).await?.close().await?;
    let verified = MySqlConnection::connect(&format!("{url}?ssl-mode=VERIFY_IDENTITY")).await;
    assert!(verified.is_err(), "only this spelling rejects a server without a trusted certificate");
    Ok(())
}

/// Cancels a `begin` as a timeout does, and returns whether the next write on that connection is committed.
async fn keeps_the_next_write(options: MySqlPoolOptions, url: &str) -> sqlx::Result<bool> {
    let pool = options.max_connections(1).connect(url).await?;
    let mut connection = pool.acquire().await?;
    // The reply can arrive within the first poll.
    while connection.begin().now_or_never().is_some() {
        connection.ping().await?;
    }
    drop(connection);
    timed(pool.execute("insert into notes values (1)")).await?;
    pool.close().await;
    // `close` can miss a connection that is just being released, whose open transaction would block the delete.
    drop(pool);
    let deleted = MySqlConnection::connect(url).await?.execute("delete from notes").await?;
    Ok(deleted.rows_affected() == 1)
}

async fn rolls_back_and_reuses_its_connection(options: MySqlPoolOptions, url: &str) -> sqlx::Result<()> {
    let pool = options.max_connections(1).connect(url).await?;
    let number = |sql| sqlx::query_scalar::<_, u64>(sql).fetch_one(&pool);
    let session = number("select connection_id()").await?;
    pool.execute("begin; insert into notes values (1)").await?;
    assert!(pool.fetch_all("select id from notes").await?.is_empty());
    assert_eq!(number("select connection_id()").await?, session);
    assert_eq!(number("select @@innodb_lock_wait_timeout").await?, 15);
    assert_eq!(number("select @@lock_wait_timeout").await?, 15);
    Ok(())
}

// A test compares this function with that of the page.

fn pool(options: MySqlConnectOptions) -> MySqlPool {
    const LIMIT: &str = r"
        set session innodb_lock_wait_timeout = 15, lock_wait_timeout = 15";
    MySqlPoolOptions::new()
        .acquire_timeout(Duration::from_secs(5))
        .after_connect(|it, _| Box::pin(async { it.execute(LIMIT).await.map(drop) }))
        .after_release(|it, _| {
            // Never send `begin` here, because that commits an open transaction.
            let rollback = timed(it.execute("rollback"));
            Box::pin(async { rollback.await.and(Ok(true)) })
        })
        .connect_lazy_with(options)
}
