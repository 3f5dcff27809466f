// The examples of `docs/existing.md`. A test compares the two texts.

use sqlx::{PgConnection, PgPool};
use tower_idempotency::store::StoreError;
use tower_idempotency::{Attempt, IdempotencyLayer, PostgresStore, StepError};

pub async fn app(pool: PgPool, database_url: &str) -> Result<Router, StoreError> {
    let store = PostgresStore::connect(database_url).await?;
    store.migrate_receipts().await?;
    let idempotency = IdempotencyLayer::new(store)
        .resumable()
        .guard_keyless()
        .scope_from(pool.clone(), |user: User| user.id)
        .rejection_response(|rejection, response| {
            let body = json!({ "error": rejection.detail(), "code": rejection.name() });
            *response.body_mut() = body.to_string().into();
            let json = HeaderValue::from_static("application/json");
            response.headers_mut().insert("content-type", json);
        });
    let guarded = Router::new().route("/transfers", post(create_transfer));
    // Add or merge your other routes after the layer.
    Ok(guarded.route_layer(idempotency).with_state(pool))
}

async fn transaction<T: Serialize + DeserializeOwned>(
    attempt: &Attempt,
    pool: &PgPool,
    work: impl AsyncFnOnce(&mut PgConnection) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let committed = attempt.commit_once("transaction", async |receipt| {
        let mut tx = pool.begin().await?;
        let value = work(&mut tx).await?;
        // For a refusal, which is `Ok(Err(..))`, this statement fails and rolls back.
        let insert = receipt.statement(&value);
        sqlx::query(&insert.sql).bind(insert.parameter).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok::<_, ApiError>(value) // Tells the compiler what `?` converts to.
    });
    committed.await.map_err(|error| match error {
        StepError::Failed(own) => own,
        // The store has failed, for example. Any 5xx makes the client retry.
        other => ApiError::Internal(format!("{other:?}")),
    })
}

async fn create_transfer(
    user: User,
    attempt: Attempt,
    State(pool): State<PgPool>,
    Json(cents): Json<i64>,
) -> Result<Json<Transfer>, ApiError> {
    let transfer =
        transaction(&attempt, &pool, async |tx| move_money(tx, &user, cents).await);
    Ok(Json(transfer.await?))
}

fn database_url(pool: &PgPool) -> String {
    sqlx::ConnectOptions::to_url_lossy(&*pool.connect_options()).into()
}
