//! A receipt with SeaORM 2.

use sea_orm_2::{ConnectionTrait, DatabaseBackend::Postgres, DatabaseConnection, DbErr, Statement, TransactionTrait};
use tower_idempotency::{Attempt, StepError};

pub async fn charge(attempt: Attempt, db: DatabaseConnection, amount: i64) -> Result<i64, StepError<DbErr>> {
    attempt
        .commit_once("charge", async move |receipt| {
            let tx = db.begin().await?;
            // With an entity, this is `charge.insert(&tx).await?.id`.
            let insert = "insert into charges (amount) values ($1) returning id";
            let row = tx.query_one_raw(Statement::from_sql_and_values(Postgres, insert, [amount.into()])).await?;
            let id = row.ok_or(DbErr::RecordNotInserted)?.try_get("", "id")?;
            let statement = receipt.statement(&id);
            tx.execute_raw(Statement::from_sql_and_values(Postgres, statement.sql, [statement.parameter.into()]))
                .await?;
            tx.commit().await?;
            Ok(id)
        })
        .await
}
