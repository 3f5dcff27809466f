//! A store that keeps its records in memory, within fixed limits, and without a background task.
//!
//! A *record* says which request owns an idempotency key, and later holds that request's response. With a single lock,
//! all requests would wait for each other, so the records are spread over [`Shard`]s by the hash of their ID. A call
//! for one record locks its shard, reads the clock, and calls the shard's method of the same name. The clock is read
//! under the lock, so that no record appears to have been created in the future.
//!
//! This file has the work that spans shards. Each *claim*, the call with which a request takes its key, also removes a
//! few expired records. If the store is full, the claim looks for space in all shards. The limits apply to the whole
//! store, so all shards count their records in one [`Room`].

mod content;
mod entry;
mod expiries;
#[cfg(all(test, shuttle))]
mod interleavings;
mod listing;
mod room;
mod shard;
mod table;

use std::{fmt, sync::PoisonError, time::Duration};

use async_trait::async_trait;
use tokio::{task::yield_now, time::Instant};

pub use self::room::WhenFull;
use self::{
    content::Content,
    expiries::Moment,
    room::{NoRoom, Room, Shares},
    shard::{Amendment, Shard},
};
use crate::{
    response::StoredResponse,
    store::{Claim, Claimed, Fenced, Inspect, Lease, Record, RecordId, Store, StoreError, Token},
    task::sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// The number of shards, each with its own lock. The concurrency tests (`cfg(shuttle)`) use only two, so that their
/// threads often need the same lock.
const SHARDS: usize = if cfg!(shuttle) { 2 } else { 64 };

/// The maximum number of expired records that a claim removes from its own shard, and again from one other shard.
const EXPIRED_PER_CLAIM: usize = 8;

/// The number of records that a purge or a listing handles before it releases the shard's lock.
const RECORDS_PER_LOCK: usize = 128;

const DEFAULT_MAX_RECORDS: usize = 1_000_000;
const DEFAULT_MAX_BYTES: usize = 1 << 30;

/// Stores records in this process's memory.
///
/// Use it for tests, for development, and for a service with a single instance. The records are lost when the process
/// exits, and other instances do not see them. To share the store, wrap it in an `Arc`.
///
/// # Bounds
///
/// If a new record would exceed [`max_records`](Self::max_records) or [`max_bytes`](Self::max_bytes), the store first
/// removes expired records. If there is still no space, the claim fails with [`StoreError::full`], unless
/// [`when_full`](Self::when_full) allows eviction. Retries need no additional space.
///
/// # Memory and time
///
/// The store needs no runtime, and its clock follows Tokio's paused clock in tests. There is no background task.
/// Instead, each claim removes a few expired records, and [`purge`](Store::purge) removes the rest.
///
/// # Cancel safety
///
/// Every method except `purge` does all its work in the first poll. A dropped `purge` may have removed only some of the
/// expired records.
///
/// # Example
///
/// ```
/// use std::sync::Arc;
/// use tower_idempotency::MemoryStore;
///
/// let store = Arc::new(MemoryStore::new().max_records(50_000));
/// assert!(store.is_empty());
/// ```
#[doc(alias = "InMemoryStore")]
pub struct MemoryStore {
    shards: Box<[Mutex<Shard>]>,
    /// Counts up to select the shard, besides its own, from which the next claim removes expired records. Any shard
    /// will do, so the counter needs no memory ordering.
    next_shard_to_clean: AtomicUsize,
    /// The time from which each [`Moment`] counts.
    created_at: Instant,
    room: Room,
    when_full: WhenFull,
}

impl MemoryStore {
    /// The size that [`bytes`](Self::bytes) counts for each record in addition to its scope, key and response: 256
    /// bytes.
    pub const RECORD_OVERHEAD: usize = room::OVERHEAD;

    /// Creates an empty store that holds at most 1,000,000 records and 1 GiB.
    #[must_use]
    pub fn new() -> Self {
        Self {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            next_shard_to_clean: AtomicUsize::new(0),
            created_at: Instant::now(),
            room: Room::new(DEFAULT_MAX_RECORDS, DEFAULT_MAX_BYTES),
            when_full: WhenFull::default(),
        }
    }

    /// Limits the number of records, in all states together. Default: 1,000,000.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[doc(alias = "capacity")]
    #[must_use]
    #[track_caller]
    pub fn max_records(mut self, records: usize) -> Self {
        assert!(records > 0, "a memory store must have room for at least one record");
        self.room.max_records = records;
        self
    }

    /// Limits the total size of all records, as [`bytes`](Self::bytes) counts it. Default: 1 GiB.
    ///
    /// The response of an accepted claim is always stored, so the store can exceed this limit by the responses of the
    /// requests that were in flight.
    ///
    /// # Panics
    ///
    /// Panics if the limit is not above [`RECORD_OVERHEAD`](Self::RECORD_OVERHEAD), because no record would fit.
    ///
    /// ```
    /// use tower_idempotency::MemoryStore;
    ///
    /// let store = MemoryStore::new().max_bytes(64 << 20);
    /// assert_eq!(store.bytes(), 0);
    /// ```
    #[must_use]
    #[track_caller]
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        assert!(
            bytes > Self::RECORD_OVERHEAD,
            "a memory store of {bytes} bytes has no room for a record, which takes more than {} bytes",
            Self::RECORD_OVERHEAD
        );
        self.room.max_bytes = bytes;
        self
    }

    /// Limits each [scope](crate::Scope) to a fraction of the store, so that one tenant cannot fill it. Default: no
    /// limit.
    ///
    /// The fraction, such as `0.05`, applies to both [`max_records`](Self::max_records) and
    /// [`max_bytes`](Self::max_bytes), but each scope can hold at least one record. Once a scope has used its share,
    /// its new keys fail with [`StoreError::full`], and nothing is evicted for them.
    ///
    /// # Panics
    ///
    /// Panics unless the fraction is above 0 and at most 1.
    #[doc(alias = "quota")]
    #[must_use]
    #[track_caller]
    pub fn scope_share(mut self, fraction: f64) -> Self {
        assert!(0.0 < fraction && fraction <= 1.0, "a share must be above 0 and at most 1, not {fraction}");
        let shares = Shares::new(fraction);
        // The store may already have records.
        for index in 0..SHARDS {
            self.lock_shard(index).add_to_shares(&shares);
        }
        self.room.shares = Some(shares);
        self
    }

    /// Sets what happens to a new key if the store is full. Default: [`WhenFull::Refuse`].
    #[doc(alias = "eviction")]
    #[must_use]
    pub fn when_full(mut self, policy: WhenFull) -> Self {
        self.when_full = policy;
        self
    }

    /// Returns the number of records, including expired ones that have not been removed yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.room.records.load(Relaxed)
    }

    /// Returns whether the store has no records, not even expired ones.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total size of all records in bytes, including expired records that have not been removed yet.
    ///
    /// The size of a record is the length of its scope, key and encoded response, plus
    /// [`RECORD_OVERHEAD`](Self::RECORD_OVERHEAD).
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.room.bytes.load(Relaxed)
    }

    fn now(&self) -> Moment {
        Moment::try_from(self.created_at.elapsed().as_nanos()).unwrap_or(Moment::MAX)
    }

    /// Locks the shard of a record.
    fn lock_shard_of(&self, id: &RecordId) -> MutexGuard<'_, Shard> {
        // The middle bits select the shard, because the shard's hash table uses the lowest and the highest bits.
        self.lock_shard((id.table_hash >> 32) as usize)
    }

    /// Locks the shard at `index`, which wraps around at the number of shards.
    fn lock_shard(&self, index: usize) -> MutexGuard<'_, Shard> {
        // Poisoning is ignored, because a panic under the lock would be a bug that leaves other records intact.
        self.shards[index % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes at most `limit` expired records from one shard, and returns their number.
    fn remove_expired(&self, shard_index: usize, now: Moment, limit: usize) -> usize {
        // The lock ends with this statement, so freeing the records delays no other call.
        let removed = self.lock_shard(shard_index).remove_expired(now, limit, &self.room);
        removed.len()
    }

    /// Removes expired records, or else evicts one if that is allowed. Returns whether a claim should try again.
    fn make_room(&self, reason: NoRoom, now: Moment) -> bool {
        for index in 0..SHARDS {
            let removed = self.remove_expired(index, now, EXPIRED_PER_CLAIM);
            if removed > 0 {
                return true;
            }
        }

        // Nothing is evicted for a scope that has used its share, or for a record that can never fit.
        if self.when_full == WhenFull::Refuse || reason != NoRoom::StoreFull {
            return false;
        }
        self.evict_first_to_expire()
    }

    /// Tries to delete the completed record that would expire first. Returns whether there was such a candidate, so
    /// that a claim should try again.
    fn evict_first_to_expire(&self) -> bool {
        let candidates = (0..SHARDS).filter_map(|index| {
            let expires_at = self.lock_shard(index).first_completed_expiry()?;
            Some((expires_at, index))
        });
        let Some((expires_at, index)) = candidates.min() else { return false };

        // Another call may have removed the candidate by now. The claim still tries again, and finds either room or the
        // next candidate. The binding keeps the record alive until the lock is released, so freeing it delays no other
        // call.
        let _evicted = self.lock_shard(index).evict_first_completed(expires_at, &self.room);
        true
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").field("room", &self.room).finish_non_exhaustive()
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        loop {
            let mut shard = self.lock_shard_of(id);
            let now = self.now();
            let expired = shard.remove_expired(now, EXPIRED_PER_CLAIM, &self.room);
            let outcome = shard.claim(id, claim, now, &self.room);
            // The lock is released first, so that freeing the expired records delays no other call.
            drop(shard);
            drop(expired);

            match outcome {
                Ok(claimed) => {
                    // Clean the other shards in rotation too, because some of them may get no claims.
                    let other_shard = self.next_shard_to_clean.fetch_add(1, Relaxed);
                    self.remove_expired(other_shard, now, EXPIRED_PER_CLAIM);
                    return Ok(claimed);
                }
                Err(reason) => {
                    let should_retry = self.make_room(reason, now);
                    if !should_retry {
                        return Err(StoreError::full());
                    }
                }
            }
        }
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let mut shard = self.lock_shard_of(id);
        Ok(shard.renew(id, token, lease, steps, self.now(), &self.room))
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        // The response is copied before the lock is taken, because it may be long.
        let content = Content::completed(id, response);
        let mut shard = self.lock_shard_of(id);
        Ok(shard.complete(id, token, content, retention, self.now(), &self.room))
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        let mut shard = self.lock_shard_of(id);
        Ok(shard.release(id, token, self.now(), &self.room))
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let mut shard = self.lock_shard_of(id);
        Ok(shard.lookup(id, self.now()))
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let mut purged = 0;
        for index in 0..SHARDS {
            while purged < limit {
                let removed = self.remove_expired(index, self.now(), RECORDS_PER_LOCK.min(limit - purged));
                if removed == 0 {
                    break;
                }
                purged += removed;
                // Removing a million records takes a while, so let other tasks run.
                yield_now().await;
            }
        }
        Ok(purged)
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        let content = Content::completed(id, replacement);
        let mut shard = self.lock_shard_of(id);
        Ok(shard.erase(id, token, content, self.now(), &self.room))
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        let mut shard = self.lock_shard_of(id);
        Ok(shard.forget(id, token, self.now(), &self.room))
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let amendment = Amendment { new_token, content: Content::completed(id, response), retention };
        let mut shard = self.lock_shard_of(id);
        Ok(shard.amend(id, token, amendment, self.now(), &self.room))
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }

    fn is_in_memory(&self) -> bool {
        true
    }
}
