//! Changes the scope of a `Once` without running finished work again.
//!
//! Stop the old instances first. You can remove the lookup when all old records have expired or been settled. The old
//! records do not identify their customer, so all customers share those keys until then.

use tower_idempotency::{Once, OnceKey, Store};

async fn key(
    once: &Once,
    store: &impl Store,
    customer: u64,
    key: &str,
) -> anyhow::Result<OnceKey> {
    let old = once.key("orders", key);
    let is_old = store.lookup(&old.id()?).await?.is_some();
    Ok(if is_old { old } else { once.key(format!("batch/{customer}"), key) })
}
