//! The backoff of a migration that needs a lock on a busy table in PostgreSQL or MySQL.
//!
//! While a change such as `alter table` waits for its lock, the service's writes queue behind it. So the migration
//! waits only briefly, gives up, and calls [`pause`] to let those writes through before it tries again.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::store::{StoreError, sql::server::MAINTENANCE_TIMEOUT};

/// How long a migration retries a change without which the store still works. It then calls [`warn_skipped`].
pub(crate) const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(10);

/// How many times longer a pause is than the try before it, within the following bounds. A try of 1 s is followed by a
/// pause of 3 s, so the table is free for most of the time.
const PAUSE_FACTOR: u32 = 3;
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(3);

/// Sleeps before the next try of a change, or fails if the migration has waited too long. `first_try` and
/// `last_try` are the times at which those tries began.
pub(crate) async fn pause(table: &str, first_try: Instant, last_try: Instant) -> Result<(), StoreError> {
    if first_try.elapsed() > MAINTENANCE_TIMEOUT {
        return Err(StoreError::unavailable(format!(
            "a long transaction or a lock on the table {table} is blocking the migration; migrate again later"
        )));
    }

    sleep((PAUSE_FACTOR * last_try.elapsed()).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    Ok(())
}

/// Warns that a migration has given up an optional change. `change` completes the words "could not".
pub(crate) fn warn_skipped(table: &str, change: &str) {
    tracing::warn!(
        target: "tower_idempotency",
        event = crate::observe::code::STORE_CONFIGURATION,
        "the migration could not {change} {table}; run it again as the table's owner"
    );
}
