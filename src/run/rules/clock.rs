//! The wall clock, by which instances agree on the age of a step.
//!
//! Leases and expiry use the store's clock instead, but not every store knows a record's age. For steps, the store's
//! clock only sets a lower bound: a step is at least as old as the time for which its record has been abandoned.

use std::time::{Duration, Instant, SystemTime};

/// Returns the milliseconds since 1970. If a test has paused or advanced the time of Tokio, this follows it.
pub(crate) fn now() -> u64 {
    let real = Instant::now();
    let tokio = tokio::time::Instant::now().into_std();
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + tokio.saturating_duration_since(real);
    millis(now.saturating_sub(real.saturating_duration_since(tokio)))
}

pub(in crate::run) fn ago(time: Duration) -> u64 {
    now().saturating_sub(millis(time))
}

fn millis(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX)
}
