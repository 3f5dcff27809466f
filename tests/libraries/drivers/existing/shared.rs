// The helper of `docs/resumable_route.md`, which axum and actix-web share. A test compares the texts.

impl From<StepError<ApiError>> for ApiError {
    fn from(error: StepError<ApiError>) -> Self {
        match error {
            StepError::Failed(own) => own,
            // For example, the store has failed. Use any variant that maps to a 5xx.
            other => sqlx::Error::Protocol(format!("{other:?}")).into(),
        }
    }
}

async fn transaction<T: Serialize + DeserializeOwned>(
    attempt: &Attempt,
    name: &str,
    pool: &PgPool,
    work: impl AsyncFnOnce(&mut PgConnection) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let committed = attempt.commit_once(name, async |receipt| {
        let mut tx = pool.begin().await?;
        let value = work(&mut tx).await?;
        let insert = receipt.statement(&value);
        sqlx::query(&insert.sql).bind(insert.parameter).execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(value)
    });
    Ok(committed.await?)
}
