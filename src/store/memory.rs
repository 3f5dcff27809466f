//! An in-memory store that is sharded, bounded and needs no background task.

mod content;
#[cfg(all(test, shuttle))]
mod interleavings;
mod room;
mod shard;

use std::{fmt, sync::PoisonError, time::Duration};

use async_trait::async_trait;
use tokio::{task::yield_now, time::Instant};

pub use self::room::WhenFull;
use self::{
    content::Content,
    room::{NoRoom, Room, Shares},
    shard::{Moment, Shard},
};
use crate::{
    response::StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Keeping, Lease, Page, Record, RecordId, Store, StoreError,
        Token, scan::Part,
    },
    task::sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

/// The number of shards, each with its own lock. Shuttle gets only two, so that it explores contended interleavings.
const SHARDS: usize = if cfg!(shuttle) { 2 } else { 64 };

/// The number of expired records that a claim removes from its own shard, and again from one other shard.
const PER_CLAIM: usize = 8;

/// The number of records that are removed or listed under one lock.
const PER_LOCK: usize = 128;

/// Stores records in this process's memory.
///
/// Use it for tests, for development, and for a service with a single instance. The records are lost when the process
/// exits, and other instances do not see them. To share the store, wrap it in an `Arc`.
///
/// # Bounds
///
/// If a new record would exceed [`max_records`](Self::max_records) or [`max_bytes`](Self::max_bytes), the store first
/// removes expired records. If there is still no space, the claim fails with [`StoreError::full`]. That way, no request
/// runs unprotected and no response is evicted early. Retries and takeovers need no additional space.
///
/// Once a claim has been accepted, its response is always stored. The total size can therefore exceed `max_bytes` by
/// the responses of the claims that were in flight at the same time.
///
/// Use [`scope_share`](Self::scope_share) to limit each tenant, and [`when_full`](Self::when_full) to allow eviction.
///
/// # Memory and time
///
/// A record takes at most 256 bytes in addition to its scope, key and response. An empty store takes about 20 KiB.
/// There is no background task. Instead, each claim removes a few expired records, and [`purge`](Store::purge) removes
/// the rest. A store that gets no new claims therefore keeps its memory until you purge it.
///
/// The store's clock is monotonic, has nanosecond precision, and follows Tokio's paused clock in tests. The store needs
/// no runtime.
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
    /// The shard from which the next claim removes expired records.
    turn: AtomicUsize,
    start: Instant,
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
            turn: AtomicUsize::new(0),
            start: Instant::now(),
            room: Room::new(1_000_000, 1 << 30),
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
    /// [`max_bytes`](Self::max_bytes). Each scope can always hold at least one record. Once a scope has used its share,
    /// its new keys fail with [`StoreError::full`], and nothing is evicted for them. Like `max_bytes`, a share can be
    /// exceeded by the responses of claims that were in flight at the same time.
    ///
    /// With this option, all writes briefly take one shared lock, and the store keeps a counter for each scope.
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
        (0..SHARDS).for_each(|shard| self.shard(shard).count_in(&shares));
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
        Moment::try_from(self.start.elapsed().as_nanos()).unwrap_or(Moment::MAX)
    }

    /// Locks the shard of a record.
    fn shard_of(&self, id: &RecordId) -> MutexGuard<'_, Shard> {
        // The hash table in the shard uses the lowest and the highest bits.
        self.shard((id.table_hash >> 32) as usize)
    }

    /// Locks a shard. Poisoning is ignored, because a panic under the lock would be a bug in this file that leaves
    /// other records intact.
    fn shard(&self, number: usize) -> MutexGuard<'_, Shard> {
        self.shards[number % SHARDS].lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes expired records from one shard, and returns their number. Their memory is freed after the lock is
    /// released.
    fn remove_expired(&self, shard: usize, now: Moment, limit: usize) -> usize {
        let removed = self.shard(shard).remove_expired(now, limit, &self.room);
        removed.len()
    }

    /// Removes expired records, or else evicts one if that is allowed. Returns whether a claim should try again.
    fn make_room(&self, reason: NoRoom, now: Moment) -> bool {
        if (0..SHARDS).any(|shard| self.remove_expired(shard, now, PER_CLAIM) > 0) {
            return true;
        }
        if self.when_full == WhenFull::Refuse || reason != NoRoom::StoreFull {
            return false;
        }
        let oldest = (0..SHARDS).filter_map(|shard| Some((self.shard(shard).first_completed()?, shard))).min();
        oldest.map(|(expiry, shard)| self.shard(shard).evict(expiry, &self.room)).is_some()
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
            let mut shard = self.shard_of(id);
            // Every method reads the clock under the lock, so that no record appears to be created in the future.
            let now = self.now();
            let removed = shard.remove_expired(now, PER_CLAIM, &self.room);
            let outcome = shard.claim(id, claim, now, &self.room);
            drop(shard);
            drop(removed);
            let reason = match outcome {
                Ok(claimed) => {
                    // Clean the other shards in rotation too, because some of them may get no claims.
                    self.remove_expired(self.turn.fetch_add(1, Relaxed), now, PER_CLAIM);
                    return Ok(claimed);
                }
                Err(reason) => reason,
            };
            if !self.make_room(reason, now) {
                return Err(StoreError::full());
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
        let mut shard = self.shard_of(id);
        Ok(shard.renew(id, token, lease, steps, self.now(), &self.room))
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        // Copied before taking the lock, because a response may be long.
        let content = Content::completed(id, response);
        let mut shard = self.shard_of(id);
        Ok(shard.complete(id, token, content, retention, self.now(), &self.room))
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        let mut shard = self.shard_of(id);
        Ok(shard.release(id, token, self.now(), &self.room))
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        let mut shard = self.shard_of(id);
        Ok(shard.lookup(id, self.now()))
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        let mut purged = 0;
        for shard in 0..SHARDS {
            while purged < limit {
                let removed = self.remove_expired(shard, self.now(), PER_LOCK.min(limit - purged));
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
        let mut shard = self.shard_of(id);
        Ok(shard.erase(id, token, content, self.now(), &self.room))
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        let mut shard = self.shard_of(id);
        Ok(shard.remove_completed(id, token, self.now(), &self.room))
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let content = Content::completed(id, response);
        let mut shard = self.shard_of(id);
        Ok(shard.amend(id, [token, new_token], content, retention, self.now(), &self.room))
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }

    fn is_in_memory(&self) -> bool {
        true
    }
}

/// Lists the shards one after the other. The cursor contains a shard and the hash at which to continue.
#[async_trait]
impl Inspect for MemoryStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        if let (Part::Key(key), Some(scope)) = (&filter.part, filter.wanted_scope()) {
            let id = RecordId::new(scope.clone(), key.clone());
            let summary = self.shard_of(&id).summary(&id, self.now());
            let mut page = Page::default();
            page.add(filter, summary)?;
            return Ok(page);
        }
        let place = |cursor: &Cursor| {
            let (shard, hash) = cursor.as_str().split_once(' ')?;
            Some((shard.parse().ok()?, hash.parse().ok()?))
        };
        let (mut shard, mut from) = match after {
            Some(cursor) => place(cursor).ok_or_else(|| StoreError::rejected("the cursor belongs to another store"))?,
            None => (0, 0),
        };
        let mut left = limit.max(1);
        let mut page = Page::default();
        while shard < SHARDS {
            if left == 0 {
                page.next = Some(Cursor::new(format!("{shard} {from}")));
                break;
            }
            let last = {
                let mut records = self.shard(shard);
                let now = self.now();
                let found = records.list(from, left.min(PER_LOCK));
                // Records with the same hash are not split between pages.
                left = left.saturating_sub(found.len());
                for (_, entry) in &found {
                    page.add(filter, entry.summary(now))?;
                }
                found.last().map(|(hash, _)| *hash)
            };
            (shard, from) = match last.and_then(|last| last.checked_add(1)) {
                Some(next) => (shard, next),
                None => (shard + 1, 0),
            };
            // Nothing else awaits here, so listing all records would block the thread.
            yield_now().await;
        }
        Ok(page)
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(async move { Ok(self.shard_of(id).keep(id, token, unsettled, self.now())) }))
    }
}
