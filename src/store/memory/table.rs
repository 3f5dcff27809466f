//! The hash map in which one shard of the memory store keeps its records.
//!
//! The records lie side by side in one vector, and a hash table maps the hash of each record's ID to its index there:
//!
//! ```text
//! slots:    hash of "b" -> 1     hash of "c" -> 2     hash of "a" -> 0
//! entries:  [record "a", record "b", record "c"]
//! ```
//!
//! Removing "a" moves "c" into its place, so the slot of "c" has to change too. Only `insert` and `remove` change
//! either structure, and they keep exactly one slot for each entry.

use hashbrown::HashTable;

use super::{
    entry::Entry,
    expiries::{MIN_CAPACITY, Moment},
};
use crate::store::{RecordId, Token};

/// A full vector grows by its length divided by this number.
///
/// The store promises that a record takes at most [`OVERHEAD`](super::room::OVERHEAD) bytes besides its content, and
/// spare capacity counts towards that. The usual doubling could break the promise.
const GROWTH_DIVISOR: usize = 16;

/// The vector shrinks once its spare capacity exceeds its length divided by this number. That is twice what it grows
/// by, so adding and removing one record in turn does not reallocate each time.
const SHRINK_DIVISOR: usize = 8;

/// A hash map of records that keeps them in one vector.
///
/// A box for each record would lie between the buffers of concurrent requests, and fragment the heap.
#[derive(Debug, Default)]
pub(super) struct Table {
    /// The records, in no particular order. Other modules only read this vector.
    pub(super) entries: Vec<Entry>,
    /// Maps each record's hash to its index in `entries`.
    slots: HashTable<Slot>,
}

/// Points to one of a table's entries. It repeats the entry's hash, so that the table can grow without reading records.
#[derive(Debug)]
struct Slot {
    hash: u64,
    index: usize,
}

impl Table {
    /// Finds a record, even if it has expired.
    pub(super) fn find(&mut self, id: &RecordId) -> Option<&mut Entry> {
        let hash = id.table_hash;
        let slot = self.slots.find(hash, |slot| slot.hash == hash && self.entries[slot.index].content.has_id(id))?;
        Some(&mut self.entries[slot.index])
    }

    /// Finds a record that has not expired, and whose latest owner is the request with this token.
    pub(super) fn find_owned(&mut self, id: &RecordId, token: Token, now: Moment) -> Option<&mut Entry> {
        self.find(id).filter(|entry| !entry.is_expired(now) && entry.token == token)
    }

    /// Finds a record that has a response, has not expired, and has this token.
    pub(super) fn find_completed(&mut self, id: &RecordId, token: Token, now: Moment) -> Option<&mut Entry> {
        self.find_owned(id, token, now).filter(|entry| entry.is_completed())
    }

    /// Returns all records with this hash. There are several only after a collision.
    pub(super) fn with_hash(&self, hash: u64) -> impl Iterator<Item = &Entry> {
        self.slots.iter_hash(hash).filter(move |slot| slot.hash == hash).map(|slot| &self.entries[slot.index])
    }

    pub(super) fn sorted_hashes(&self) -> Vec<u64> {
        let mut hashes: Vec<_> = self.entries.iter().map(Entry::hash).collect();
        hashes.sort_unstable();
        hashes.dedup();
        hashes
    }

    /// Adds a record whose ID the table does not have.
    pub(super) fn insert(&mut self, entry: Entry) {
        let len = self.entries.len();
        if len == self.entries.capacity() {
            self.entries.reserve_exact(len / GROWTH_DIVISOR + 1);
        }

        let hash = entry.hash;
        self.entries.push(entry);
        self.slots.insert_unique(hash, Slot { hash, index: len }, |slot| slot.hash);
    }

    /// Removes a record that has this hash and satisfies `is_match`.
    pub(super) fn remove(&mut self, hash: u64, is_match: impl Fn(&Entry) -> bool) -> Option<Entry> {
        let found = self.slots.find_entry(hash, |slot| slot.hash == hash && is_match(&self.entries[slot.index]));
        let (Slot { index, .. }, _) = found.ok()?.remove();
        let entry = self.entries.swap_remove(index);

        // The last entry has moved into the gap, so its slot has to follow.
        if let Some(moved) = self.entries.get(index) {
            let old_index = self.entries.len();
            let slot = self.slots.find_mut(moved.hash, |slot| slot.index == old_index);
            slot.expect("each entry is in the table").index = index;
        }

        self.shrink();
        Some(entry)
    }

    /// Frees spare capacity, but leaves some room to grow.
    fn shrink(&mut self) {
        let len = self.entries.len();
        if self.entries.capacity() > len + len / SHRINK_DIVISOR + 2 {
            // This is the capacity that `insert` would reserve.
            self.entries.shrink_to(len + len / GROWTH_DIVISOR + 1);
        }
        // Keep room for a quarter more records. A hash table can only shrink by halves, so this does nothing while more
        // than two fifths of the slots are in use.
        self.slots.shrink_to((len * 5 / 4).max(MIN_CAPACITY), |slot| slot.hash);
    }
}
