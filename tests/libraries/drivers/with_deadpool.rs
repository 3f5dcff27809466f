//! A receipt with tokio-postgres and deadpool.

use deadpool_postgres::{Pool, PoolError};
use tower_idempotency::{Attempt, StepError};

pub async fn charge(attempt: Attempt, pool: Pool, amount: i64) -> Result<i64, StepError<PoolError>> {
    attempt
        .commit_once("charge", async move |receipt| {
            let mut client = pool.get().await?;
            let tx = client.transaction().await?;
            let id = tx.query_one("insert into charges (amount) values ($1) returning id", &[&amount]).await?.get(0);
            let statement = receipt.statement(&id);
            tx.execute(&tx.prepare_cached(&statement.sql).await?, &[&statement.parameter]).await?;
            tx.commit().await?;
            Ok(id)
        })
        .await
}
