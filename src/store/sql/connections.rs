//! The connections that the PostgreSQL and MySQL stores open for themselves.
//!
//! A store's table calls [`Connections::acquire`] or one of its variants, and gets a [`Session`]. The connections use
//! the settings of the application's pool, but are not part of that pool. Otherwise handlers could exhaust the pool,
//! for example while a table is locked, and lose their [leases](../../../ARCHITECTURE.md#glossary). Six rules apply:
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
use generation::{Generation, ping_or_close};
use kept::Taken;
pub(crate) use session::Session;

/// The default connection limit. Usually only two or three connections are in use.
pub(crate) const DEFAULT_LIMIT: u32 = 5;

/// The highest limit. A pool reserves memory for each connection that it may have.
const MAX_LIMIT: u32 = 1000;

/// How many of the connections only lease renewals may use.
const RESERVED_FOR_RENEWALS: u32 = 1;

/// How long a call waits for its preferred source of connections before it also tries the other source.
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
    pub(crate) home: Home,
    /// The permits that are used until the stores move to their thread.
    permits_before_move: Permits,
    /// The permits that are used after the move, because a blocked runtime may still hold the earlier ones.
    permits_after_move: Permits,
    /// The stores' own pool. It is created on first use, because a pool needs a runtime.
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

    /// Acquires a connection without a ping, so it may have broken while idle.
    ///
    /// Skipping the ping saves a round trip, and a batch that hits a broken connection is resent. The timeout and the
    /// error come from the application's pool.
    pub(crate) async fn acquire_untested(&self, purpose: Purpose) -> Result<Session<DB>, Error> {
        if self.application.is_closed() {
            return Err(Error::PoolClosed);
        }
        if !self.may_open_for(purpose) {
            // Borrowing is rare, and without a box it would enlarge the future of every call.
            return Box::pin(self.borrow()).await;
        }

        // Both sources race, but the more promising one gets a head start. That is the stores' own pool, unless it has
        // recently failed to open a connection.
        let is_exhausted = self.current_generation().is_exhausted();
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
        if self.application.is_closed() || !self.has_free_permit() || !self.current_generation().has_idle() {
            return None;
        }
        // The wait is limited, because another call may take the idle connection first.
        timeout(FALLBACK_DELAY, self.acquire_own(Purpose::General)).await.ok()
    }

    /// Returns whether a session may be reused for the next batch, which is not allowed if other calls may be waiting.
    pub(crate) fn may_keep(&self, session: &Session<DB>) -> bool {
        !session.is_borrowed() && session.is_current() && self.has_free_permit()
    }

    /// Returns whether sqlx logs the statements on the application's connections.
    pub(crate) fn is_application_logged(&self) -> bool {
        self.current_generation().is_application_logged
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
            let generation = self.current_generation();
            if let Some(taken) = generation.take_kept() {
                return Session::own(taken, generation, permit);
            }

            // At the server's connection limit, sqlx keeps trying to connect even if a connection has become idle. So
            // the call starts over as soon as there is an idle connection, or the generation is outdated.
            let start_over = async {
                loop {
                    sleep(FALLBACK_DELAY).await;

                    let is_time_to_borrow = started_at.elapsed() + FALLBACK_DELAY >= self.borrow_delay();
                    if is_time_to_borrow {
                        generation.note_exhausted();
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
            generation.note_exhausted();
            sleep(FALLBACK_DELAY).await;
        }
    }

    /// Borrows a working connection from the application's pool, and logs the cause if that takes long.
    async fn borrow(&self) -> Result<Session<DB>, Error> {
        let keep_diagnosing = async {
            loop {
                sleep(DIAGNOSIS_DELAY).await;
                self.diagnose();
            }
        };
        race(self.borrow_working(), keep_diagnosing).await.map_err(with_advice)
    }

    /// Takes connections from the application's pool until one of them responds to a ping.
    async fn borrow_working(&self) -> Result<Session<DB>, Error> {
        loop {
            let connection = self.acquire_from_application().await?;

            let has_pool_pinged = self.application.options().get_test_before_acquire();
            let working = if has_pool_pinged { Some(connection) } else { to_end(ping_or_close(connection)).await };
            if let Some(connection) = working {
                return Ok(Session::borrowed(connection, self.current_generation()));
            }
        }
    }

    /// Returns the generation to acquire from, and first replaces it if it is outdated.
    fn current_generation(&self) -> Arc<Generation<DB>> {
        let mut current = self.generation.lock().unwrap_or_else(PoisonError::into_inner);
        let has_moved = self.home.note_caller();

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
