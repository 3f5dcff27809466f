//! A receipt with diesel-async.

use diesel::{ExpressionMethods, insert_into, result::Error, sql_query, sql_types::Text};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use tower_idempotency::{Attempt, StepError};

diesel::table!(charges { id -> BigInt, amount -> BigInt });

pub async fn charge(attempt: Attempt, db: &mut AsyncPgConnection, amount: i64) -> Result<i64, StepError<Error>> {
    attempt
        .commit_once("charge", async move |receipt| {
            db.transaction(async move |tx| {
                let insert = insert_into(charges::table).values(charges::amount.eq(amount));
                let id = insert.returning(charges::id).get_result(tx).await?;
                let statement = receipt.statement(&id);
                sql_query(statement.sql).bind::<Text, _>(statement.parameter).execute(tx).await?;
                Ok(id)
            })
            .await
        })
        .await
}
