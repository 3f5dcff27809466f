use std::time::Duration;

use anyhow::Result;
use futures_util::{Stream, TryStreamExt};
use tokio::time::{Instant, sleep};
use tower_idempotency::Rejection::{NotCommitted, TimedOut};
use tower_idempotency::{Once, OnceError, PostgresStore};

use super::broker::Delivery;
use super::orders::{Order, Shop, handle, is_invalid, start};

const PAUSE: Duration = Duration::from_secs(1);

/// Gives up on an order that has kept failing for `limit`, such as two minutes.
pub async fn run(
    shop: Shop,
    deliveries: impl Stream<Item = Result<Delivery>>,
    limit: Duration,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let store = PostgresStore::new(shop.pool.clone());
    store.migrate_receipts().await?; // Creates the store's tables.
    let once = start(store, shop.clone());
    let consumed = deliveries.try_for_each_concurrent(16, async |delivery| {
        finish(&once, &shop, &delivery.payload, limit).await;
        delivery.ack().await
    });
    // In an outage, `finish` would never return. The broker redelivers its message.
    let result = tokio::select! { result = consumed => result, () = stop => Ok(()) };
    let left = once.drain(Duration::from_secs(20)).await;
    anyhow::ensure!(left == 0, "{left} runs or store writes are unfinished");
    result
}

/// Returns when the order is done, or its message is saved as a dead letter.
pub async fn finish(once: &Once, shop: &Shop, payload: &[u8], limit: Duration) {
    let Err(error) = retry(once, shop, payload, limit).await else { return };
    let error = format!("{error:#}").replace('\0', ""); // PostgreSQL rejects NUL.
    tracing::error!(error, "a message goes to the dead letters");
    let insert = "insert into dead_letters values ($1, $2)";
    let insert = || sqlx::query(insert).bind(payload).bind(&error);
    while let Err(error) = insert().execute(&shop.pool).await {
        tracing::warn!(%error, "cannot save a dead letter yet");
        sleep(PAUSE).await;
    }
}

async fn retry(once: &Once, shop: &Shop, json: &[u8], limit: Duration) -> Result<()> {
    let order: Order = serde_json::from_slice(json)?;
    let mut failing = Duration::ZERO;
    loop {
        let started = Instant::now();
        // In a task of its own, a panic fails only this order.
        let task = tokio::spawn(handle(once, shop.clone(), order.clone()));
        let error = match task.await {
            Ok(Ok(_)) => return Ok(()), // Done, by this call or an earlier one.
            Ok(Err(error)) => error,
            Err(panic) => OnceError::Failed(panic.into()),
        };
        match &error {
            OnceError::Failed(it) if is_invalid(it) => return Err(error.flatten()),
            // Retryable, but the message may be the cause, so there is a limit.
            OnceError::Failed(_) | OnceError::Refused(TimedOut | NotCommitted) => {
                failing += started.elapsed() + PAUSE;
            }
            // Retryable: the store is down, or another consumer has the order.
            OnceError::Refused(reason) if reason.retry_after().is_some() => {}
            // Non-retryable: for example, the key was used with another input.
            _ => return Err(error.flatten()),
        }
        if failing > limit {
            return Err(error.flatten());
        }
        tracing::warn!(%error, "retrying an order");
        sleep(PAUSE).await;
    }
}
