//! Runs each driver's recipe against an empty PostgreSQL database: `drivers URL ROOT_CERTIFICATE`.
//!
//! `drivers --payments URL` runs the recipes for an existing handler that calls a gateway, and `drivers --mysql URL`
//! checks the production pool on MySQL.

mod existing;
mod mysql;
mod timeouts;
mod with_deadpool;
mod with_diesel;
mod with_diesel_async;
mod with_sea_orm_1;
mod with_sea_orm_2;
mod with_sqlx_0_8;
mod with_sqlx_0_9;

use std::{env, error::Error, fmt::Debug, time::Duration};

use deadpool_postgres::{Manager, tokio_postgres::NoTls};
use diesel::r2d2;
use diesel_async::{AsyncConnection, AsyncPgConnection};
use sqlx::{Executor, PgPool, query_scalar};
use tower_idempotency::{Attempt, Once, OnceError, PostgresStore, StepError};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    match &env::args().collect::<Vec<_>>()[..] {
        [_, option, url] if option == "--payments" => existing::payments::check(url).await,
        [_, option, url] if option == "--mysql" => mysql::check(url).await?,
        [_, url, root] => check_drivers(url, root).await?,
        _ => return Err("expected two arguments".into()),
    }
    Ok(())
}

async fn check_drivers(url: &str, root: &str) -> Result<(), Box<dyn Error>> {
    let with_tls = format!("{url}?sslmode=verify-full");
    let refused = PostgresStore::connect(&with_tls).await.expect_err("the certificate is unknown");
    assert!(format!("{refused:?}").contains("subjectAltName"), "{refused:?}");
    let store = PostgresStore::connect(&format!("{with_tls}&sslrootcert={root}")).await?;
    store.migrate_receipts().await?;
    let once = Once::new(store).lease(Duration::from_secs(600)).store_timeout(Duration::from_secs(60));
    let checker = RecipeChecker { once, pool: PgPool::connect(url).await? };
    checker.pool.execute("create table charges (id bigserial primary key, amount int8 not null)").await?;

    checker.check("sqlx 0.8", sqlx_0_8::PgPool::connect(url).await?, with_sqlx_0_8::charge).await?;
    timeouts::check(url).await?;
    existing::check(url).await?;
    checker
        .check("an existing service", sqlx_0_8::PgPool::connect(url).await?, |attempt, pool, cents| async move {
            existing::run_transfer(attempt, pool, cents).await.map_err(|error| match error {
                existing::ApiError::Database(sqlx_0_8::Error::Protocol(text)) if text == "Lost" => StepError::Lost,
                error => StepError::Failed(error),
            })
        })
        .await?;
    checker.check("sqlx 0.9", checker.pool.clone(), with_sqlx_0_9::charge).await?;
    checker.check("SeaORM 1", sea_orm_1::Database::connect(url).await?, with_sea_orm_1::charge).await?;
    checker.check("SeaORM 2", sea_orm_2::Database::connect(url).await?, with_sea_orm_2::charge).await?;
    let pool = deadpool_postgres::Pool::builder(Manager::new(url.parse()?, NoTls)).build()?;
    checker.check("deadpool", pool, with_deadpool::charge).await?;
    checker.check("Diesel", r2d2::Pool::new(r2d2::ConnectionManager::new(url))?, with_diesel::charge).await?;
    checker
        .check("diesel-async", url.to_owned(), |attempt, url: String, amount| async move {
            let mut connection = AsyncPgConnection::establish(&url).await.expect("the server runs");
            with_diesel_async::charge(attempt, &mut connection, amount).await
        })
        .await
}

/// Runs the recipe of each driver, and observes its table through a separate pool.
struct RecipeChecker {
    once: Once,
    pool: PgPool,
}

impl RecipeChecker {
    /// Runs a recipe three times: after it has lost its key, with an interruption after its commit, and to the end.
    async fn check<P, F, E>(
        &self,
        name: &str,
        driver: P,
        recipe: fn(Attempt, P, i64) -> F,
    ) -> Result<(), Box<dyn Error>>
    where
        P: Clone + Send + 'static,
        F: Future<Output = Result<i64, StepError<E>>> + Send + 'static,
        E: Debug + Send + 'static,
    {
        self.pool.execute("delete from charges; delete from idempotency_keys").await?;
        for round in 0..3 {
            let (driver, pool) = (driver.clone(), self.pool.clone());
            let ran = self.once.key("drivers", name).run(async move |attempt| {
                if round == 0 {
                    let take_over = "update idempotency_keys set token = gen_random_uuid(), lease_until = now()";
                    pool.execute(take_over).await.expect("the server runs");
                }
                let id = recipe(attempt, driver, 100).await.map_err(Some)?;
                if round == 1 { Err(None) } else { Ok(id) }
            });
            let ran = ran.await.map(|ran| ran.into_result());
            // A crash would have saved no steps.
            self.pool.execute("update idempotency_keys set response_body = null where status = 'STARTED'").await?;
            let ids: Vec<i64> = query_scalar("select id from charges").fetch_all(&self.pool).await?;
            match (round, ran, &ids[..]) {
                (0, Err(OnceError::Failed(Some(StepError::Lost))), []) | (1, Err(OnceError::Failed(None)), [_]) => {}
                (2, Ok(id), [charged]) if id == *charged => println!("{name}: one charge"),
                other => return Err(format!("{name}: {other:?}").into()),
            }
        }
        Ok(())
    }
}
