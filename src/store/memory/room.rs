//! Counts the records and bytes of a memory store, and enforces its limits.
//!
//! The store is split into shards with separate locks, but its limits apply to the whole. So all shards share one
//! [`Room`]. A shard calls `reserve` before it adds a record, `resize` when the record's length changes, and `free`
//! when it removes the record. Each call has to pass the record's current length, or the counts drift. Only `reserve`
//! can fail.
//!
//! A *scope* is the user or tenant that a record belongs to. The optional [`Shares`] limit each scope to a fraction of
//! the store, so that one tenant cannot fill it.
//!
//! The totals are atomics, so without shares, the shards need no common lock. `Relaxed` suffices, because each limit is
//! checked and updated in one atomic operation, and no other data is published through the counters.

use std::{collections::HashMap, fmt, sync::PoisonError};

use crate::task::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The bytes that are counted for each record in addition to its scope, key and response.
pub(super) const OVERHEAD: usize = 256;

/// What a full [`MemoryStore`](crate::MemoryStore) does with a new key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum WhenFull {
    /// Rejects the new key, so that no request runs unprotected and no response is evicted early.
    #[doc(alias = "reject")]
    #[default]
    Refuse,
    /// Evicts the completed record that would expire first. **A retry of the evicted request runs again.**
    ///
    /// Records that are in flight or abandoned are never evicted. If there is no completed record, the new key is
    /// rejected.
    EvictOldestCompleted,
}

/// The limits of a memory store, and how much of them its records use.
#[derive(Debug)]
pub(super) struct Room {
    pub(super) max_records: usize,
    pub(super) max_bytes: usize,
    pub(super) records: AtomicUsize,
    /// The size of all records, including their [`OVERHEAD`]. It can exceed `max_bytes` after a record has grown.
    pub(super) bytes: AtomicUsize,
    /// The limits for each scope, if the user has set any.
    pub(super) shares: Option<Shares>,
}

/// Why a new record does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoRoom {
    /// The record would exceed a limit of the whole store.
    StoreFull,
    /// The record would exceed the share of its scope.
    ShareUsed,
    /// The record would not fit even if the store were empty.
    TooLarge,
}

/// What each scope has used, and the fraction of the limits that it may use.
pub(super) struct Shares {
    fraction: f64,
    /// The usage of each scope that has records.
    ///
    /// A shard takes this lock while it is locked itself, so taking the two in the opposite order could deadlock.
    used: Mutex<HashMap<Box<[u8]>, Usage>>,
}

/// The number and the total size of one scope's records.
#[derive(Clone, Copy, Default)]
struct Usage {
    records: usize,
    bytes: usize,
}

impl Room {
    pub(super) fn new(max_records: usize, max_bytes: usize) -> Self {
        Self { max_records, max_bytes, records: AtomicUsize::new(0), bytes: AtomicUsize::new(0), shares: None }
    }

    /// Reserves space for a new record whose scope and key have `len` bytes.
    pub(super) fn reserve(&self, scope: &[u8], len: usize) -> Result<(), NoRoom> {
        let bytes = OVERHEAD + len;
        let Some(shares) = &self.shares else {
            return self.reserve_in_totals(bytes);
        };

        shares.update(scope, |usage| {
            // A scope can always hold one record, however small its share is.
            let is_first_record = usage.records == 0;
            let fits_share = shares.allows(usage.records + 1, self.max_records)
                && shares.allows(usage.bytes + bytes, self.max_bytes);
            if !is_first_record && !fits_share {
                return Err(NoRoom::ShareUsed);
            }

            self.reserve_in_totals(bytes)?;
            usage.add_record(bytes);
            Ok(())
        })
    }

    /// Adds a record of this size to the store's totals, unless that would exceed a limit.
    fn reserve_in_totals(&self, bytes: usize) -> Result<(), NoRoom> {
        if bytes > self.max_bytes {
            return Err(NoRoom::TooLarge);
        }
        if !try_add(&self.records, 1, self.max_records) {
            return Err(NoRoom::StoreFull);
        }
        if !try_add(&self.bytes, bytes, self.max_bytes) {
            // The record has already been counted, so that has to be undone.
            self.records.fetch_sub(1, Relaxed);
            return Err(NoRoom::StoreFull);
        }
        Ok(())
    }

    /// Changes the size of a record. This ignores the limits, because the response of a handler that has run must not
    /// be lost.
    pub(super) fn resize(&self, scope: &[u8], old_len: usize, new_len: usize) {
        if old_len < new_len {
            self.bytes.fetch_add(new_len - old_len, Relaxed);
        } else {
            self.bytes.fetch_sub(old_len - new_len, Relaxed);
        }

        if let Some(shares) = &self.shares {
            shares.update(scope, |usage| usage.bytes = usage.bytes - old_len + new_len);
        }
    }

    /// Frees the space of a record whose scope, key and response have `len` bytes.
    pub(super) fn free(&self, scope: &[u8], len: usize) {
        let bytes = OVERHEAD + len;
        self.records.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(bytes, Relaxed);

        if let Some(shares) = &self.shares {
            shares.update(scope, |usage| usage.remove_record(bytes));
        }
    }
}

/// Atomically adds `amount` to a counter unless the sum would exceed `max`. Returns whether the counter was changed.
fn try_add(counter: &AtomicUsize, amount: usize, max: usize) -> bool {
    counter.fetch_update(Relaxed, Relaxed, |current| current.checked_add(amount).filter(|sum| *sum <= max)).is_ok()
}

impl Shares {
    pub(super) fn new(fraction: f64) -> Self {
        Self { fraction, used: Mutex::default() }
    }

    /// Counts a record that the store already has, even if that exceeds the share of its scope.
    pub(super) fn add_record(&self, scope: &[u8], len: usize) {
        self.update(scope, |usage| usage.add_record(OVERHEAD + len));
    }

    /// Returns whether one scope may use `amount` of a resource that is limited to `store_limit` in the whole store.
    fn allows(&self, amount: usize, store_limit: usize) -> bool {
        let share = (store_limit as f64 * self.fraction).round();
        amount as f64 <= share
    }

    /// Calls `change` with the usage of a scope, under the lock.
    fn update<T>(&self, scope: &[u8], change: impl FnOnce(&mut Usage) -> T) -> T {
        let mut scopes = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let (scope, mut usage) = scopes.remove_entry(scope).unwrap_or_else(|| (scope.into(), Usage::default()));
        let result = change(&mut usage);

        // A scope without records is not put back, or the map would grow with every scope that was ever seen.
        if usage.records > 0 {
            scopes.insert(scope, usage);
        }
        result
    }
}

impl Usage {
    fn add_record(&mut self, bytes: usize) {
        self.records += 1;
        self.bytes += bytes;
    }

    fn remove_record(&mut self, bytes: usize) {
        self.records -= 1;
        self.bytes -= bytes;
    }
}

/// Omits the scopes, because they may be derived from credentials.
impl fmt::Debug for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shares").field("fraction", &self.fraction).finish_non_exhaustive()
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use super::*;

    #[test]
    fn a_scope_without_records_has_no_counter() {
        let room = Room { shares: Some(Shares::new(1.0)), ..Room::new(1, usize::MAX) };
        assert_eq!([room.reserve(b"anna", 9), room.reserve(b"bert", 9)], [Ok(()), Err(NoRoom::StoreFull)]);
        room.free(b"anna", 9);
        assert!(room.shares.unwrap().used.lock().unwrap().is_empty());
    }
}
