//! Tracks when a connection last reached a read-only server, as after a switchover.
//!
//! After a switchover, the application's pool keeps its connections to the old primary, because reads still work there.
//! Closing all idle connections is not enough, because a saturated pool has none. So for a while, each connection is
//! tested before it is used for a write, and is closed if it is read-only.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

/// How long connections are tested. If an old connection is left after that, it fails one write, and testing restarts.
const TESTING: Duration = Duration::from_secs(60);

/// What a store knows about its read-only connections.
#[derive(Default)]
pub(crate) struct Switchover {
    /// When a connection for writes was last found to be read-only.
    noted_at: Mutex<Option<Instant>>,
    /// Whether a listing has found its connection read-only, which is normal for a store that only reads a replica.
    is_suspected: Mutex<bool>,
}

impl Switchover {
    pub(crate) fn suspect(&self) {
        *self.is_suspected.lock().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// If a switchover is suspected, this notes it and calls `reconnect`. Concurrent calls wait for that.
    pub(crate) fn confirm(&self, reconnect: impl FnOnce()) {
        let mut is_suspected = self.is_suspected.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_suspected {
            self.note();
            reconnect();
            *is_suspected = false;
        }
    }

    pub(crate) fn note(&self) {
        *self.noted_at() = Some(Instant::now());
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.noted_at().is_some_and(|at| at.elapsed() < TESTING)
    }

    fn noted_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.noted_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
