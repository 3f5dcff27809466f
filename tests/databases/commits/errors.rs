//! `?` works with the usual error types, in the closures and in the handler, and the handler stays `Send`.

use std::{error::Error, fmt::Display, io};

use axum::{extract::State, http::StatusCode, response::IntoResponse};
use sqlx::{SqliteConnection, SqlitePool, query};
use support::sqlite::{Folder, number, patient, run};
use tower_idempotency::{Attempt, StepError};

use super::app::{layer, send};

#[derive(Debug, thiserror::Error)]
enum ShopError {
    #[error("no such show")]
    Missing,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
    #[error(transparent)]
    Gateway(#[from] io::Error),
    #[error("{0}")]
    Interrupted(String),
}

/// The conversion that the guide shows.
impl<E: Into<Self> + Display> From<StepError<E>> for ShopError {
    fn from(error: StepError<E>) -> Self {
        match error {
            StepError::Failed(own) => own.into(),
            other => Self::Interrupted(other.to_string()),
        }
    }
}

async fn charge(key: String) -> io::Result<String> {
    Ok(key)
}

/// Defines a handler whose functions and closures all have this error type.
macro_rules! handler {
    ($name:ident, $error:ty) => {
        async fn $name(State(pool): State<SqlitePool>, attempt: Attempt) -> Result<i64, $error> {
            async fn check(pool: &SqlitePool) -> Result<i64, $error> {
                let price = sqlx::query_scalar("select 5").fetch_optional(pool).await?.ok_or(ShopError::Missing)?;
                Ok(price)
            }

            async fn book(tx: &mut SqliteConnection, charge: &str) -> Result<i64, $error> {
                Ok(query("insert into writes values ($1)").bind(charge).execute(tx).await?.last_insert_rowid())
            }

            let cents = attempt.decide("price", || check(&pool)).await?;
            let first = attempt.step("first", charge).await?;
            let second = attempt.step("second", async |key| Ok::<_, $error>(charge(key).await?)).await?;
            attempt.commit("function", &pool, async |tx| book(tx, &first).await).await?;
            let inline = attempt.commit("inline", &pool, async |tx| {
                query("insert into writes values ($1)").bind(&second).execute(&mut *tx).await?;
                book(tx, &second).await?;
                Ok::<_, $error>(cents)
            });
            Ok(inline.await?)
        }
    };
}

handler!(with_anyhow, anyhow::Error);
handler!(with_thiserror, ShopError);
handler!(with_box, Box<dyn Error>);
handler!(with_sendable_box, Box<dyn Error + Send + Sync>);

#[tokio::test]
async fn each_usual_error_type_passes_with_a_question_mark() {
    let folder = Folder::new();
    let pool = folder.pool().await;
    let store = patient(pool.clone());
    store.migrate_receipts().await.unwrap();
    run(&pool, "create table writes (name text)").await;
    for key in ["anyhow", "thiserror", "box", "sendable"] {
        let state = State(pool.clone());
        let handler = async move |attempt| {
            let cents = match key {
                "anyhow" => with_anyhow(state, attempt).await.unwrap(),
                "thiserror" => with_thiserror(state, attempt).await.unwrap(),
                "box" => with_box(state, attempt).await.unwrap(),
                _ => with_sendable_box(state, attempt).await.unwrap(),
            };
            (StatusCode::CREATED, cents.to_string()).into_response()
        };
        assert_eq!(send(layer(store.clone()), key, handler).await, 201);
    }
    assert_eq!(number(&pool, "select count(*) from writes").await, 12);
}
