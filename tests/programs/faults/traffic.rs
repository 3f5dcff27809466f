//! Paces the clients' requests, and tracks which instances are serving a request.
//!
//! Clients that never pause would use all available CPU time. So in a short run they send in waves. Their requests
//! still race with each other, and each fault waits for a wave.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, SystemTime},
};

use support::calls::until;
use tokio::time::sleep;

use crate::faults::campaign::{INSTANCES, is_long};

/// The time from the start of one wave to the next, in milliseconds.
const WAVE: u64 = 400;

/// Counts the requests that wait for a response from each instance.
#[derive(Default)]
pub(crate) struct Traffic([AtomicUsize; INSTANCES]);

/// A request that is counted until this is dropped.
pub(crate) struct InFlight<'a>(&'a AtomicUsize);

impl Traffic {
    pub(crate) fn count(&self, instance: usize) -> InFlight<'_> {
        self.0[instance].fetch_add(1, Ordering::Relaxed);
        InFlight(&self.0[instance])
    }

    /// Waits until a request is in flight at this instance, or with `None` at any. Panics if none comes.
    pub(crate) async fn until_busy(&self, instance: Option<usize>) {
        let counts = instance.map_or(&self.0[..], |instance| &self.0[instance..=instance]);
        let is_busy = || counts.iter().any(|count| count.load(Ordering::Relaxed) > 0);
        until("a request is in flight for the fault to hit", async || is_busy().then_some(())).await;
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits until a client may send its next order: for this pause in a long run, and otherwise for the next wave.
pub(crate) async fn next_order(pause: Duration) {
    if !is_long() {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        sleep(Duration::from_millis(WAVE - now % WAVE)).await;
    } else if !pause.is_zero() {
        sleep(pause).await;
    }
}
