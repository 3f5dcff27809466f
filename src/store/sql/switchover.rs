//! Remembers that the database's primary server seems to have changed, so that a store stops using the old one.
//!
//! In a *switchover*, a replica becomes the primary, and the old primary becomes read-only. The application's pool
//! keeps its connections to the old primary, because pings and reads still work there. Each write on them fails.
//! Closing the idle connections is not enough, because a busy pool has none.
//!
//! So while [`Switchover::is_recent`] is true, the application's connections are tested before use, and closed if they
//! are read-only. `server/table.rs` and `postgres/app_session.rs` run those tests. This file only tracks the test
//! period, which starts in one of two ways:
//!
//! * A connection that is meant for writes seems to be read-only. The store calls [`Switchover::start_test_period`].
//! * A connection that only lists records turns out to be read-only. That proves nothing, because the store may have
//!   been pointed at a replica on purpose. So it calls [`Switchover::suspect`]. If it later has to change a stored
//!   response, it calls [`Switchover::confirm`].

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
    /// Whether [`suspect`](Self::suspect) was called, and has not been confirmed yet. This is a mutex and not an
    /// atomic, because [`confirm`](Self::confirm) holds it while it reconnects.
    is_suspected: Mutex<bool>,
}

impl Switchover {
    /// Starts the test period, or restarts it, because a connection for writes was found to be read-only.
    pub(crate) fn start_test_period(&self) {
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

    /// If a switchover is suspected, starts the test period and calls `reconnect`. Otherwise does nothing. Concurrent
    /// calls wait until `reconnect` has returned.
    ///
    /// A store calls this before it changes a stored response. Such a write shows that it is not meant to use a
    /// replica.
    pub(crate) fn confirm(&self, reconnect: impl FnOnce()) {
        let mut is_suspected = self.is_suspected.lock().unwrap_or_else(PoisonError::into_inner);
        if *is_suspected {
            self.start_test_period();
            reconnect();
            *is_suspected = false;
        }
    }

    fn noted_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.noted_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
