//! Remembers the bodies of recent webhooks, so that `warnings` can report an ID that is used for two events.
//!
//! Suppose that the user takes the order's ID for the event's ID. "Order paid" and "order refunded" then count as one
//! event, and the second is silently skipped. The store cannot reveal that, because by default it keeps no hash of a
//! webhook's body. Some senders change the body when they redeliver an event, and the idempotency keys that the handler
//! sends to other services derive from the stored hash, so that hash has to stay the same. This table therefore keeps
//! hashes of the bodies in memory.
//!
//! It only serves a warning, so it may forget deliveries.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use crate::store::RecordId;

const SLOTS: usize = 1024;

/// The bits of a slot that hold the hash of an event's ID. The other bits hold the hash of its body.
const ID_BITS: u64 = 0xFFFF_FFFF_0000_0000;

/// A lock-free hash table of fixed size, in which a newer delivery replaces an older one with the same slot.
#[derive(Debug, Default)]
pub(super) struct RecentBodies {
    hasher: RandomState,
    /// The first delivery allocates the slots, because most layers receive no webhooks.
    slots: OnceLock<Box<[AtomicU64]>>,
}

/// How a delivery compares with the last one that had the same ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The table has no delivery with this ID, or no longer has it.
    New,
    SameBody,
    OtherBody,
}

impl RecentBodies {
    /// Remembers a delivery, and compares it with the one that it replaces.
    pub(super) fn insert(&self, id: &RecordId, body: &[u8]) -> Delivery {
        let id_hash = self.hasher.hash_one(id);
        let body_hash = self.hasher.hash_one(body);
        // With both hashes in one word, a single atomic swap replaces the entry.
        let entry = (id_hash & ID_BITS) | (body_hash >> 32);

        let slots = self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        // `Relaxed` is enough, because the word is the whole entry, and no other memory depends on it.
        let previous = slots[id_hash as usize % SLOTS].swap(entry, Relaxed);

        if previous == entry {
            Delivery::SameBody
        } else if (previous & ID_BITS) == (entry & ID_BITS) {
            Delivery::OtherBody
        } else {
            Delivery::New
        }
    }
}
