//! Tracks when a connection last reached a read-only server, as after a switchover.
//!
//! After a switchover, the application's pool keeps its connections to the old primary, because reads still work there.
//! Closing all idle connections is not enough, because a saturated pool has none. So for a while, each connection is
//! tested before it is used for a write, and is closed if it is read-only.
//!
//! The PostgreSQL and MySQL stores run that test while [`Switchover::is_recent`] is true.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// How long connections are tested. If an old connection is left after that, it fails one write, and testing restarts.
const TEST_PERIOD: Duration = Duration::from_secs(60);

/// What a store knows about its read-only connections.
#[derive(Default)]
pub(crate) struct Switchover {
    /// When a connection for writes was last found to be read-only.
    noted_at: Mutex<Option<Instant>>,
    /// Whether a listing has found its connection read-only, which is normal for a store that only reads a replica.
    is_suspected: Mutex<bool>,
}

impl Switchover {
    /// Records that a connection for writes was found to be read-only, which starts the test period.
    pub(crate) fn note(&self) {
        *self.noted_at() = Some(Instant::now());
    }

    /// Returns whether connections have to be tested before they are used for a write.
    pub(crate) fn is_recent(&self) -> bool {
        self.noted_at().is_some_and(|noted_at| noted_at.elapsed() < TEST_PERIOD)
    }

    /// Records that a listing has found its connection read-only. The store may be reading a replica on purpose, so
    /// nothing follows from that until [`confirm`](Self::confirm) is called.
    pub(crate) fn suspect(&self) {
        *self.is_suspected.lock().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Treats a suspected switchover as real, by starting the test period and calling `reconnect`. Concurrent calls
    /// wait for `reconnect`.
    ///
    /// A store calls this before it changes a completed record, which shows that it is not meant to use a replica.
    pub(crate) fn confirm(&self, reconnect: impl FnOnce()) {
        let mut is_suspected = self.is_suspected.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_suspected {
            self.note();
            reconnect();
            *is_suspected = false;
        }
    }

    fn noted_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.noted_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
