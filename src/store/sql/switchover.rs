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

/// When a connection was last found to be read-only.
#[derive(Default)]
pub(crate) struct Switchover(Mutex<Option<Instant>>);

impl Switchover {
    pub(crate) fn note(&self) {
        *self.noted_at() = Some(Instant::now());
    }

    pub(crate) fn is_recent(&self) -> bool {
        self.noted_at().is_some_and(|at| at.elapsed() < TESTING)
    }

    fn noted_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
