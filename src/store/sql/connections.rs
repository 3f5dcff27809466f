//! The database connections that the PostgreSQL and MySQL stores open for themselves.
//!
//! While a handler runs, its store holds a lock on the request's idempotency key. That lock, the *lease*, expires
//! unless the store renews it. Suppose that the store used the application's pool, and that slow handlers had taken all
//! of its connections. The renewals would wait, the leases would expire, and a retry could run the same request again.
//!
//! So the stores have a small pool of their *own*, with the settings of the application's pool. All stores with the
//! same application pool and connection limit share one [`Connections`], which gives them a [`Session`] for each use.
//!
//! # Where a connection comes from
//!
//! 1. A call waits for a permit, of which there is one for each own connection. One permit is reserved for renewals.
//! 2. It takes an own connection that is idle, or opens a new one. One that has just been used for a write comes first,
//!    because it needs no ping ([`kept`]).
//! 3. If those steps take too long, the call also tries to *borrow* a connection from the application's pool
//!    ([`application`]). It uses whichever connection arrives first.
//!
//! # When the own connections are replaced
//!
//! The own pool is called a [`Generation`], because it is replaced as a whole. To *retire* it means to close it, so
//! that the next call creates a new one. That happens in three cases:
//!
//! * A connection breaks, does not respond, or has reached a server that is no longer the primary.
//! * The application's pool gets new connect options.
//! * The stores *move*. A socket works only while the Tokio runtime that opened it is running. So once a second runtime
//!   calls the stores, they do their work on a dedicated thread for good. [`Home`] tracks that.
//!
//! The own connections also close with the application's pool, and with the last store.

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
use generation::{Generation, ping_or_close};
use kept::Taken;
pub(crate) use session::Session;

/// The default connection limit. Usually only two or three connections are in use.
pub(crate) const DEFAULT_LIMIT: u32 = 5;

/// The highest limit. A pool reserves memory for each connection that it may have.
const MAX_LIMIT: u32 = 1000;

/// How many of the connections only lease renewals may use.
const RESERVED_FOR_RENEWALS: u32 = 1;

/// How long a call waits for its preferred pool, the own one or the application's, before it also tries the other. A
/// waiting call also checks at this interval whether a connection has become idle.
const FALLBACK_DELAY: Duration = Duration::from_millis(100);

/// How long a call waits before it borrows a connection, once the stores have moved to their thread. A borrowed
/// connection may belong to a runtime that is blocked or has shut down, and a ping does not always detect that.
const MOVED_BORROW_DELAY: Duration = Duration::from_secs(1);

/// How long a call waits for a connection from the application's pool before the store diagnoses the cause.
const DIAGNOSIS_DELAY: Duration = Duration::from_secs(1);

/// The [`Connections`] of all pools in this process. The values are `dyn Any`, because a static cannot be generic over
/// the database.
static REGISTRY: Mutex<BTreeMap<RegistryKey, Weak<dyn Any + Send + Sync>>> = Mutex::new(BTreeMap::new());

/// What stores must have in common to share their connections.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RegistryKey {
    /// The address of the pool's options. A sqlx pool has no ID, cannot be compared, and cannot carry extra data, so
    /// nothing else identifies it. A live entry holds a clone of its pool, so no other pool can get that address.
    pool_address: usize,
    limit: u32,
}

/// The connections that the stores on one pool share.
pub(crate) struct Connections<DB: Database> {
    /// The application's pool, which provides the settings and lends connections.
    pub(crate) application: Pool<DB>,
    /// The maximum number of the stores' own connections.
    limit: u32,
    /// Says whether the stores have moved to their dedicated thread.
    pub(crate) home: Home,
    /// The permits that are used until the stores move to their thread.
    permits_before_move: Permits,
    /// The permits that are used after the move, because a blocked runtime may still hold the earlier ones.
    permits_after_move: Permits,
    /// The stores' own pool. It is created on first use, because creating a pool needs a runtime.
    generation: Mutex<Option<Arc<Generation<DB>>>>,
    diagnosis: Diagnosis,
}

/// One permit for each of the stores' own connections.
struct Permits {
    /// One permit for each connection but the last.
    general: Arc<Semaphore>,
    /// The permit for the connection that is reserved for renewals.
    reserved: Arc<Semaphore>,
}

/// What a connection is acquired for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Any call other than a lease renewal.
    General,
    /// A lease renewal, which must not wait for other calls, and so may use the reserved connection.
    Renewal,
}

impl<DB: Database> Connections<DB> {
    /// Returns the connections that all stores with this pool and limit share. Does not open any.
    #[track_caller]
    pub(crate) fn shared(application: &Pool<DB>, limit: u32) -> Arc<Self> {
        assert!(limit <= MAX_LIMIT, "the number of connections must be from 0 to {MAX_LIMIT}, not {limit}");

        let key = RegistryKey { pool_address: ptr::from_ref(application.options()).addr(), limit };
        let mut registry = REGISTRY.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = registry.get(&key).and_then(Weak::upgrade)
            && let Ok(existing) = entry.downcast()
        {
            return existing;
        }

        let connections = Arc::new(Self {
            application: application.clone(),
            limit,
            home: Home::default(),
            permits_before_move: Permits::new(limit),
            permits_after_move: Permits::new(limit),
            generation: Mutex::default(),
            diagnosis: Diagnosis::default(),
        });
        // Nothing else removes the entries of stores that have been dropped.
        registry.retain(|_, entry| entry.strong_count() > 0);
        registry.insert(key, Arc::downgrade(&connections) as _);
        connections
    }

    /// Acquires a connection, and checks that it responds. The last try skips that check.
    pub(crate) async fn acquire(&self) -> Result<Session<DB>, Error> {
        for _ in 1..MAX_TRIES {
            let mut session = self.acquire_untested(Purpose::General).await?;
            // A borrowed connection has just been pinged. A session that does not respond is discarded by its drop.
            if session.is_borrowed() || session.ping().await {
                return Ok(session);
            }
        }
        self.acquire_untested(Purpose::General).await
    }

    /// Acquires a connection without a ping, so an own connection may have broken while it was idle.
    ///
    /// This saves a round trip for callers that resend their statements after a broken connection. Waiting for an own
    /// connection never fails, so every error, including the timeout, comes from the application's pool.
    pub(crate) async fn acquire_untested(&self, purpose: Purpose) -> Result<Session<DB>, Error> {
        if self.application.is_closed() {
            return Err(Error::PoolClosed);
        }
        if !self.may_open_for(purpose) {
            // Borrowing is rare, and without a box it would enlarge the future of every call.
            return Box::pin(self.borrow()).await;
        }

        // Both pools race, but the more promising one gets a head start. That is the own pool, unless it is exhausted:
        // it has no idle connection, and has recently failed to open one.
        let is_exhausted = self.current_or_new_generation().is_exhausted();
        let own = async {
            if is_exhausted && self.application.num_idle() > 0 {
                sleep(FALLBACK_DELAY).await;
            }
            Ok(self.acquire_own(purpose).await)
        };
        let borrowed = async {
            if !is_exhausted {
                sleep(self.borrow_delay()).await;
            }
            Box::pin(self.borrow()).await
        };
        race(own, borrowed).await
    }

    /// Acquires one of the stores' own idle connections, without a ping. Never borrows a connection.
    pub(crate) async fn acquire_idle(&self) -> Option<Session<DB>> {
        if self.application.is_closed() || !self.has_free_permit() || !self.current_or_new_generation().has_idle() {
            return None;
        }
        // The wait is limited, because another call may take the idle connection first.
        timeout(FALLBACK_DELAY, self.acquire_own(Purpose::General)).await.ok()
    }

    /// Returns whether the caller may hold on to a session for its next statements, instead of acquiring a new one.
    ///
    /// It may not if the connection is the application's, or is outdated. It also may not if all general permits are
    /// taken, because other calls may then be waiting for one.
    pub(crate) fn may_keep(&self, session: &Session<DB>) -> bool {
        !session.is_borrowed() && session.is_current() && self.has_free_permit()
    }

    /// Returns whether sqlx logs the statements on the application's connections.
    pub(crate) fn is_application_logged(&self) -> bool {
        self.current_or_new_generation().is_application_logged
    }

    /// Closes the stores' own connections, so that the next calls open new ones.
    pub(crate) fn retire(&self) {
        let current = self.generation.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(generation) = &*current {
            generation.retire();
        }
    }

    /// Acquires one of the stores' own connections. This never gives up, so the caller has to limit the wait.
    async fn acquire_own(&self, purpose: Purpose) -> Session<DB> {
        let permit = match purpose {
            Purpose::General => acquire_permit(&self.permits().general).await,
            Purpose::Renewal => {
                race(acquire_permit(&self.permits().reserved), acquire_permit(&self.permits().general)).await
            }
        };

        let started_at = Instant::now();
        loop {
            let generation = self.current_or_new_generation();
            if let Some(taken) = generation.take_kept() {
                return Session::own(taken, generation, permit);
            }

            // If the server allows no more connections, sqlx repeats its login, and ignores connections that become
            // idle meanwhile. So this future watches the pool during the login. It yields `None` if starting over is
            // better: a connection has become idle, or the pool is outdated.
            let start_over = async {
                loop {
                    sleep(FALLBACK_DELAY).await;

                    // This call will be borrowing by the next check. Later calls should not wait that long, so they are
                    // told to try the application's pool at once.
                    let is_time_to_borrow = started_at.elapsed() + FALLBACK_DELAY >= self.borrow_delay();
                    if is_time_to_borrow {
                        generation.mark_exhausted();
                    }
                    if generation.has_idle() || !generation.is_current() {
                        return None;
                    }
                }
            };
            let acquire = async { Some(generation.acquire().await) };
            let Some(acquired) = race(acquire, start_over).await else { continue };

            if let Ok(connection) = acquired {
                return Session::own(Taken::now(connection), generation, permit);
            }
            generation.mark_exhausted();
            sleep(FALLBACK_DELAY).await;
        }
    }

    /// Borrows a working connection from the application's pool, and logs the cause if that takes long.
    async fn borrow(&self) -> Result<Session<DB>, Error> {
        let keep_diagnosing = async {
            loop {
                sleep(DIAGNOSIS_DELAY).await;
                self.spawn_test_login();
            }
        };
        race(self.borrow_working(), keep_diagnosing).await.map_err(with_advice)
    }

    /// Takes connections from the application's pool until one of them responds to a ping.
    async fn borrow_working(&self) -> Result<Session<DB>, Error> {
        loop {
            let connection = self.acquire_from_application().await?;

            // `to_end` finishes the ping even if this call is cancelled, so a dead connection is still closed.
            let has_pool_pinged = self.application.options().get_test_before_acquire();
            let working = if has_pool_pinged { Some(connection) } else { to_end(ping_or_close(connection)).await };
            if let Some(connection) = working {
                return Ok(Session::borrowed(connection, self.current_or_new_generation()));
            }
        }
    }

    /// Returns the own pool. If there is none yet, or if it is outdated, this retires the old one and creates a new
    /// one.
    fn current_or_new_generation(&self) -> Arc<Generation<DB>> {
        let mut current = self.generation.lock().unwrap_or_else(PoisonError::into_inner);
        // If the caller is on a second runtime, this call is what moves the stores.
        let has_moved = self.home.register_caller();

        if let Some(generation) = &*current
            && generation.is_current()
            && generation.is_on_store_thread == has_moved
        {
            return Arc::clone(generation);
        }
        if let Some(outdated) = current.take() {
            outdated.retire();
        }

        // Borrowed sessions need a generation even if the limit is 0, but sqlx cannot create a pool of that size.
        let generation = Arc::new(Generation::new(&self.application, self.limit.max(1), has_moved));
        *current = Some(Arc::clone(&generation));
        generation
    }

    /// Returns whether the limit leaves the stores any connection of their own for this purpose.
    fn may_open_for(&self, purpose: Purpose) -> bool {
        match purpose {
            Purpose::General => self.limit > RESERVED_FOR_RENEWALS,
            Purpose::Renewal => self.limit > 0,
        }
    }

    /// Returns how long a call waits for one of the stores' own connections before it also tries to borrow one.
    fn borrow_delay(&self) -> Duration {
        if self.home.has_moved() { MOVED_BORROW_DELAY } else { FALLBACK_DELAY }
    }

    fn has_free_permit(&self) -> bool {
        self.permits().general.available_permits() > 0
    }

    fn permits(&self) -> &Permits {
        if self.home.has_moved() { &self.permits_after_move } else { &self.permits_before_move }
    }
}

impl<DB: Database> Drop for Connections<DB> {
    fn drop(&mut self) {
        self.retire();
    }
}

impl Permits {
    fn new(limit: u32) -> Self {
        let reserved = limit.min(RESERVED_FOR_RENEWALS);
        let general = limit - reserved;
        Self {
            general: Arc::new(Semaphore::new(general as usize)),
            reserved: Arc::new(Semaphore::new(reserved as usize)),
        }
    }
}

async fn acquire_permit(semaphore: &Arc<Semaphore>) -> OwnedSemaphorePermit {
    Arc::clone(semaphore).acquire_owned().await.expect("the semaphore is never closed")
}

/// Returns the output of the future that is ready first, and drops the other future. If both are ready, `preferred`
/// wins.
async fn race<T>(preferred: impl Future<Output = T>, other: impl Future<Output = T>) -> T {
    let (output, _unfinished) = select(pin!(preferred), pin!(other)).await.factor_first();
    output
}
