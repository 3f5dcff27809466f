//! A receipt with blocking Diesel.

use diesel::{
    insert_into,
    prelude::*,
    r2d2::{self, ConnectionManager},
    sql_query,
    sql_types::Text,
};
use tokio::task::spawn_blocking;
use tower_idempotency::{Attempt, StepError};

type Pool = r2d2::Pool<ConnectionManager<PgConnection>>;
type Error = Box<dyn std::error::Error + Send + Sync>;

diesel::table!(charges { id -> BigInt, amount -> BigInt });

pub async fn charge(attempt: Attempt, pool: Pool, amount: i64) -> Result<i64, StepError<Error>> {
    attempt
        .commit_once("charge", async move |receipt| {
            spawn_blocking(move || {
                pool.get()?.transaction(|tx| {
                    let insert = insert_into(charges::table).values(charges::amount.eq(amount));
                    let id = insert.returning(charges::id).get_result(tx)?;
                    let statement = receipt.statement(&id);
                    sql_query(statement.sql).bind::<Text, _>(statement.parameter).execute(tx)?;
                    Ok(id)
                })
            })
            .await?
        })
        .await
}
