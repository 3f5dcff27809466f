//! The wall clock, by which instances agree on the age of a [step](../../../ARCHITECTURE.md#glossary).
//!
//! Leases and expiry use the store's clock instead, but not every store knows a record's age. For steps, the store's
//! clock only sets a lower bound: a step is at least as old as the time for which its record has been abandoned.

use std::time::{Duration, Instant, SystemTime};

/// Returns the milliseconds since 1970. If a test has paused or advanced Tokio's clock, the result follows that clock.
pub(crate) fn now() -> u64 {
    let real_now = Instant::now();
    let tokio_now = tokio::time::Instant::now().into_std();
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();

    // A duration cannot be negative, so at most one of these two is above zero.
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
