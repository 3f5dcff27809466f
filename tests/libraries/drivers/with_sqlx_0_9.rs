//! A receipt with sqlx 0.9.

use sqlx::{AssertSqlSafe, Error, PgPool, query, query_scalar};
use tower_idempotency::{Attempt, StepError};

pub async fn charge(attempt: Attempt, pool: PgPool, amount: i64) -> Result<i64, StepError<Error>> {
    attempt
        .commit_once("charge", async move |receipt| {
            let mut tx = pool.begin().await?;
            let insert = query_scalar("insert into charges (amount) values ($1) returning id");
            let id = insert.bind(amount).fetch_one(&mut *tx).await?;
            let statement = receipt.statement(&id);
            query(AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(&mut *tx).await?;
            tx.commit().await?;
            Ok(id)
        })
        .await
}
