//! The connections that the PostgreSQL and MySQL stores open for themselves.
//!
//! These connections use the settings of the application's pool, but are not part of that pool. Otherwise handlers
//! could exhaust the pool, for example while a table is locked, and lose their leases. Six rules apply:
//!
//! 1. The stores on one pool share a fixed number of connections, and the last one is reserved for renewals.
//! 2. All connections are replaced together, as a [`Generation`]. That happens when one of them breaks or does not
//!    respond, and when the pool gets new connect options.
//! 3. A call that cannot get one of these connections quickly borrows a connection from the pool. At the server's
//!    connection limit, it [waits](application) for an open connection of either kind.
//! 4. The connections close with the pool, or with the last store.
//! 5. If the stores [move](crate::store::home) to their dedicated thread, the connections are opened there.
//! 6. After a write, a connection is [`kept`] out of its pool briefly, which saves a ping.

use std::{
    any::Any,
    collections::BTreeMap,
    pin::pin,
    ptr,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use futures_util::future::select;
use sqlx::{Database, Error, Pool};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::retries::MAX_TRIES;
use crate::{store::home::Home, task::to_end};

mod application;
mod diagnosis;
mod generation;
mod kept;
mod session;

use diagnosis::Diagnosis;
pub(crate) use diagnosis::with_advice;
#[cfg(feature = "mysql")]
pub(crate) use generation::close_idle;
use generation::{Generation, tested};
pub(crate) use session::Session;

/// The default connection limit. Usually only two or three connections are in use.
pub(crate) const DEFAULT_LIMIT: u32 = 5;

/// The highest limit. A pool reserves memory for each connection that it may have.
const MAX_LIMIT: u32 = 1000;

/// How long a call waits for its preferred source of connections before it also tries the other source.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);

/// How long a call waits before it borrows a connection, once the stores have moved to their thread. A borrowed
/// connection may belong to a runtime that is blocked or has shut down, and a ping does not always detect that.
const MOVED_BORROW_DELAY: Duration = Duration::from_secs(1);

/// How long a call waits for a connection from the application's pool before the store diagnoses the cause.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// All [`Connections`], by the address of their pool and their limit.
///
/// Stores that were created separately have only their pool in common. A sqlx pool has no ID, cannot be compared, and
/// cannot carry extra data, so only the address of its options identifies it. A live entry holds a clone of its pool,
/// so no other pool can get that address.
static SHARED: Mutex<BTreeMap<(usize, u32), Weak<dyn Any + Send + Sync>>> = Mutex::new(BTreeMap::new());

/// The connections that the stores on one pool share.
pub(crate) struct Connections<DB: Database> {
    pub(crate) application: Pool<DB>,
    limit: u32,
    pub(crate) home: Home,
    /// The first set of permits is used until the stores move to their thread. The stores then use the second set,
    /// because a blocked runtime may still hold permits of the first.
    permits: [Permits; 2],
    /// Created on first use, because a pool needs a runtime.
    generation: Mutex<Option<Arc<Generation<DB>>>>,
    diagnosis: Diagnosis,
}

struct Permits {
    /// One permit for each connection but the last.
    general: Arc<Semaphore>,
    /// The permit for the connection that is reserved for renewals.
    reserved: Arc<Semaphore>,
}

/// What a connection is acquired for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    General,
    Renewal,
}

impl<DB: Database> Connections<DB> {
    /// Returns the connections that all stores with this pool and limit share. Does not open any.
    #[track_caller]
    pub(crate) fn shared(application: &Pool<DB>, limit: u32) -> Arc<Self> {
        assert!(limit <= MAX_LIMIT, "the number of connections must be from 0 to {MAX_LIMIT}, not {limit}");
        let key = (ptr::from_ref(application.options()).addr(), limit);
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(existing) = shared.get(&key).and_then(|entry| entry.upgrade()?.downcast().ok()) {
            return existing;
        }
        let connections = Arc::new(Self {
            application: application.clone(),
            limit,
            home: Home::default(),
            permits: std::array::from_fn(|_| Permits {
                general: Arc::new(Semaphore::new(limit.saturating_sub(1) as usize)),
                reserved: Arc::new(Semaphore::new(limit.min(1) as usize)),
            }),
            generation: Mutex::default(),
            diagnosis: Diagnosis::default(),
        });
        shared.retain(|_, entry| entry.strong_count() > 0);
        shared.insert(key, Arc::downgrade(&connections) as _);
        connections
    }

    /// Acquires a connection, and checks that it responds.
    pub(crate) async fn acquire(&self) -> Result<Session<DB>, Error> {
        for _ in 1..MAX_TRIES {
            let mut session = self.acquire_untested(Purpose::General).await?;
            if session.is_borrowed() || session.responds().await {
                return Ok(session);
            }
        }
        self.acquire_untested(Purpose::General).await
    }

    /// Acquires a connection without a ping, so it may have broken while idle. Skipping the ping saves a round trip,
    /// and a batch that hits a broken connection is resent. The timeout and the error come from the application's pool.
    pub(crate) async fn acquire_untested(&self, purpose: Purpose) -> Result<Session<DB>, Error> {
        if self.application.is_closed() {
            return Err(Error::PoolClosed);
        }
        if self.limit <= u32::from(purpose == Purpose::General) {
            return Box::pin(self.borrow()).await;
        }
        let cannot_open = self.current().is_exhausted();
        let own = async {
            if cannot_open && self.application.num_idle() > 0 {
                sleep(FALLBACK_DELAY).await;
            }
            Ok(self.own(purpose).await)
        };
        let borrowed = async {
            if !cannot_open {
                sleep(self.borrow_delay()).await;
            }
            // Borrowing is rare, and without a box it would enlarge the future of every call.
            Box::pin(self.borrow()).await
        };
        first(own, borrowed).await
    }

    /// Acquires one of the stores' own idle connections, without a ping. Never borrows a connection.
    pub(crate) async fn acquire_idle(&self) -> Option<Session<DB>> {
        if self.application.is_closed() || self.permits().general.available_permits() == 0 || !self.current().has_idle()
        {
            return None;
        }
        // Another call may take it first.
        timeout(FALLBACK_DELAY, self.own(Purpose::General)).await.ok()
    }

    /// Returns whether a session may be reused for the next batch, which is not allowed if other calls may be waiting.
    pub(crate) fn may_keep(&self, session: &Session<DB>) -> bool {
        !session.is_borrowed() && session.is_current() && self.permits().general.available_permits() > 0
    }

    /// Returns whether sqlx logs the statements on the application's connections.
    pub(crate) fn is_application_logged(&self) -> bool {
        self.current().is_application_logged
    }

    /// Closes the stores' own connections, so that the next calls open new ones.
    pub(crate) fn retire(&self) {
        if let Some(generation) = &*self.generation.lock().unwrap_or_else(PoisonError::into_inner) {
            generation.retire();
        }
    }

    fn borrow_delay(&self) -> Duration {
        if self.home.has_moved() { MOVED_BORROW_DELAY } else { FALLBACK_DELAY }
    }

    fn permits(&self) -> &Permits {
        &self.permits[usize::from(self.home.has_moved())]
    }

    fn current(&self) -> Arc<Generation<DB>> {
        let mut current = self.generation.lock().unwrap_or_else(PoisonError::into_inner);
        let has_moved = self.home.enter();
        if let Some(old) = current.take_if(|generation| !generation.is_current() || generation.has_moved != has_moved) {
            old.retire();
        }
        let new = || Arc::new(Generation::new(&self.application, self.limit.max(1), has_moved));
        Arc::clone(current.get_or_insert_with(new))
    }

    /// Retries until it has acquired one of the stores' own connections.
    async fn own(&self, purpose: Purpose) -> Session<DB> {
        let permit = match purpose {
            Purpose::General => permit(&self.permits().general).await,
            Purpose::Renewal => first(permit(&self.permits().reserved), permit(&self.permits().general)).await,
        };
        let start = Instant::now();
        loop {
            let generation = self.current();
            if let Some(taken) = generation.take_kept() {
                return Session::new(taken, generation, Some(permit));
            }
            // At the server's connection limit, sqlx keeps trying to connect even if a connection has become idle.
            let reconsider = async {
                loop {
                    sleep(FALLBACK_DELAY).await;
                    if start.elapsed() + FALLBACK_DELAY >= self.borrow_delay() {
                        generation.note_exhausted();
                    }
                    if generation.has_idle() || !generation.is_current() {
                        return None;
                    }
                }
            };
            match first(async { Some(generation.acquire().await) }, reconsider).await {
                Some(Ok(connection)) => return Session::new((connection, Instant::now()), generation, Some(permit)),
                Some(Err(_)) => {
                    generation.note_exhausted();
                    sleep(FALLBACK_DELAY).await;
                }
                None => {}
            }
        }
    }

    /// Borrows a working connection from the application's pool.
    async fn borrow(&self) -> Result<Session<DB>, Error> {
        let diagnose = async {
            loop {
                sleep(DIAGNOSIS_DELAY).await;
                self.diagnose();
            }
        };
        first(self.borrow_working(), diagnose).await.map_err(with_advice)
    }

    async fn borrow_working(&self) -> Result<Session<DB>, Error> {
        loop {
            let acquired = self.acquire_from_application().await?;
            let is_tested = self.application.options().get_test_before_acquire();
            let working = if is_tested { Some(acquired) } else { to_end(tested(acquired)).await };
            if let Some(connection) = working {
                return Ok(Session::new((connection, Instant::now()), self.current(), None));
            }
        }
    }
}

impl<DB: Database> Drop for Connections<DB> {
    fn drop(&mut self) {
        self.retire();
    }
}

async fn permit(permits: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed")
}

/// Returns the output of the future that is ready first. Prefers `one`.
async fn first<T>(one: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    select(pin!(one), pin!(other)).await.factor_first().0
}
