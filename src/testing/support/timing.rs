//! The [leases](../../../ARCHITECTURE.md#glossary) that the conformance cases use, and how a case waits for a store.
//!
//! Leases and expiry follow the store's clock, which a case cannot advance, and any call may be slow. So most cases use
//! durations that are either far longer than the case or almost zero, and repeat a call until it shows what they
//! expect. A case that has to reach a record shortly before it expires uses [`growing_lifetimes`].

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::store::{Lease, StoreError};

/// A retention that does not end during a case.
pub(crate) const RETENTION: Duration = Duration::from_secs(1800);

/// A lease that does not end during a case.
pub(crate) const LONG_LEASE: Lease = Lease { term: Duration::from_secs(1800), unsettled: Duration::from_secs(1800) };

/// A lease that ends after a millisecond, and leaves an abandoned record that exists for the whole case.
pub(crate) const SHORT_LEASE: Lease = Lease { term: Duration::from_millis(1), ..LONG_LEASE };

/// A lease that has ended when its call returns, and leaves an abandoned record that exists for the whole case.
pub(crate) const ENDED_LEASE: Lease = Lease { term: Duration::ZERO, ..LONG_LEASE };

/// How far the store's clock may differ from that of the kit while a case runs.
pub(crate) const CLOCK_TOLERANCE: Duration = Duration::from_millis(100);

/// How long a case waits for something that has to happen. This is generous, because a busy machine is not the store's
/// fault.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(60);

/// How long a case sleeps before it repeats a call.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Returns lifetimes for a record, from 600 ms to about 150 s, each twice as long as the one before.
///
/// Some cases have to call the store before a record expires, and then wait for that expiry. If the call comes too
/// late, the case has checked nothing, so it starts again with the next lifetime.
pub(crate) fn growing_lifetimes() -> impl Iterator<Item = Duration> {
    (0..9).map(|doublings| Duration::from_millis(600 << doublings))
}

/// Repeats a call while the store is unavailable, and panics on any other error.
///
/// A store may give up on a record that a transaction has locked, which does not violate its contract.
pub(crate) async fn retry_while_unavailable<T, F>(call: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, StoreError>>,
{
    let deadline = Deadline::start();
    loop {
        match call().await {
            Err(error) if error.is_unavailable() => deadline.sleep_or_fail(&format!("available: {error:?}")).await,
            outcome => return outcome.expect("a call during an open transaction failed"),
        }
    }
}

/// Paces a loop that waits for a record to change, and fails the case after [`MAX_WAIT`].
pub(crate) struct Deadline {
    started_at: Instant,
}

impl Deadline {
    pub(crate) fn start() -> Self {
        Self { started_at: Instant::now() }
    }

    /// Sleeps until the loop's next try, or panics if the deadline has passed.
    ///
    /// `wanted` completes the panic's message, "the record is still not …".
    pub(crate) async fn sleep_or_fail(&self, wanted: &str) {
        assert!(self.started_at.elapsed() < MAX_WAIT, "after {MAX_WAIT:?} the record is still not {wanted}");
        sleep(RETRY_INTERVAL).await;
    }
}
