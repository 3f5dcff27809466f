//! Tracks a memory store's size, in total and per scope, and enforces its limits.

use std::{collections::HashMap, fmt, sync::PoisonError};

use crate::task::sync::{
    Mutex,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The size of a record in addition to its scope, key and response.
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

/// Accepts new records up to the limits.
#[derive(Debug)]
pub(super) struct Room {
    pub(super) max_records: usize,
    pub(super) max_bytes: usize,
    pub(super) records: AtomicUsize,
    pub(super) bytes: AtomicUsize,
    pub(super) shares: Option<Shares>,
}

/// Why a new record does not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NoRoom {
    StoreFull,
    ShareUsed,
    /// The record would not fit even if the store were empty.
    TooLarge,
}

/// What each scope has used, and the fraction of the limits that it may use.
pub(super) struct Shares {
    fraction: f64,
    /// Locked after a shard, never before one.
    used: Mutex<HashMap<Box<[u8]>, Usage>>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    records: usize,
    bytes: usize,
}

impl Room {
    pub(super) fn new(max_records: usize, max_bytes: usize) -> Self {
        Self { max_records, max_bytes, records: AtomicUsize::new(0), bytes: AtomicUsize::new(0), shares: None }
    }

    /// Reserves space for a new record whose scope and key have `length` bytes.
    pub(super) fn admit(&self, scope: &[u8], length: usize) -> Result<(), NoRoom> {
        let bytes = OVERHEAD + length;
        let Some(shares) = &self.shares else { return self.reserve(bytes) };
        shares.update(scope, |used| {
            let fits = |amount: usize, max: usize| amount as f64 <= (max as f64 * shares.fraction).round();
            let after = Usage { records: used.records + 1, bytes: used.bytes + bytes };
            if used.records > 0 && !(fits(after.records, self.max_records) && fits(after.bytes, self.max_bytes)) {
                return Err(NoRoom::ShareUsed);
            }
            self.reserve(bytes).map(|()| *used = after)
        })
    }

    fn reserve(&self, bytes: usize) -> Result<(), NoRoom> {
        let add = |counter: &AtomicUsize, amount: usize, max: usize| {
            let sum = |now: usize| now.checked_add(amount).filter(|sum| *sum <= max);
            counter.fetch_update(Relaxed, Relaxed, sum).map(drop).map_err(|_| NoRoom::StoreFull)
        };
        if bytes > self.max_bytes {
            return Err(NoRoom::TooLarge);
        }
        add(&self.records, 1, self.max_records)?;
        add(&self.bytes, bytes, self.max_bytes).inspect_err(|_| {
            self.records.fetch_sub(1, Relaxed);
        })
    }

    /// Changes the size of a record. This ignores the limits, because the response of a handler that has run must not
    /// be lost.
    pub(super) fn resize(&self, scope: &[u8], from: usize, to: usize) {
        if from < to {
            self.bytes.fetch_add(to - from, Relaxed);
        } else {
            self.bytes.fetch_sub(from - to, Relaxed);
        }
        if let Some(shares) = &self.shares {
            shares.update(scope, |used| used.bytes = used.bytes - from + to);
        }
    }

    /// Releases the space of a record whose scope, key and response have `length` bytes.
    pub(super) fn release(&self, scope: &[u8], length: usize) {
        let bytes = OVERHEAD + length;
        self.records.fetch_sub(1, Relaxed);
        self.bytes.fetch_sub(bytes, Relaxed);
        if let Some(shares) = &self.shares {
            shares.update(scope, |used| *used = Usage { records: used.records - 1, bytes: used.bytes - bytes });
        }
    }
}

impl Shares {
    pub(super) fn new(fraction: f64) -> Self {
        Self { fraction, used: Mutex::default() }
    }

    /// Counts a record that the store already has.
    pub(super) fn count(&self, scope: &[u8], length: usize) {
        self.update(scope, |used| *used = Usage { records: used.records + 1, bytes: used.bytes + OVERHEAD + length });
    }

    /// Changes the usage of a scope. The counter of a scope without records is removed.
    fn update<T>(&self, scope: &[u8], change: impl FnOnce(&mut Usage) -> T) -> T {
        let mut scopes = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let (name, mut used) = scopes.remove_entry(scope).unwrap_or_else(|| (scope.into(), Usage::default()));
        let result = change(&mut used);
        if used.records > 0 {
            scopes.insert(name, used);
        }
        result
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
        assert_eq!([room.admit(b"anna", 9), room.admit(b"bert", 9)], [Ok(()), Err(NoRoom::StoreFull)]);
        room.release(b"anna", 9);
        assert!(room.shares.unwrap().used.lock().unwrap().is_empty());
    }
}
