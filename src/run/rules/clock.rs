//! The wall clock, by which instances agree on how long ago a call to another service was first sent.
//!
//! A payment gateway remembers an idempotency key only for a while, so the engine does not repeat a charge that is too
//! old. The instance that sent the charge may have died, so the time is stored as milliseconds since 1970.
//!
//! Leases and expiry use the store's clock instead, but not every store knows the age of a record. Here, that clock
//! only sets a lower bound: a call is at least as old as the time for which its record has been abandoned.

use std::time::{Duration, Instant, SystemTime};

/// Returns the milliseconds since 1970. If a test has paused or advanced Tokio's clock, the result follows that clock.
pub(crate) fn now() -> u64 {
    let real_now = Instant::now();
    let tokio_now = tokio::time::Instant::now().into_std();
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();

    // Shift the wall clock by the difference between Tokio's clock and the real one. A `Duration` cannot be negative,
    // so each direction has its own value, and at most one of them is above zero.
    let tokio_ahead_by = tokio_now.saturating_duration_since(real_now);
    let tokio_behind_by = real_now.saturating_duration_since(tokio_now);
    whole_millis((since_epoch + tokio_ahead_by).saturating_sub(tokio_behind_by))
}

/// Returns the moment that lies `duration` in the past, in milliseconds since 1970.
pub(in crate::run) fn ago(duration: Duration) -> u64 {
    now().saturating_sub(whole_millis(duration))
}

fn whole_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
