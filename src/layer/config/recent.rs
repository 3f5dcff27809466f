//! Remembers the bodies of recent webhooks, to notice an ID that is used for two events.
//!
//! The record cannot tell, because a webhook's fingerprint is constant. It has to be: the keys of steps depend on it,
//! and some senders change the body when they redeliver.

use std::{
    hash::{BuildHasher, RandomState},
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use crate::store::RecordId;

const SLOTS: usize = 1024;

/// A table of fixed size, which the first delivery allocates. Each slot has half a hash of an ID, and half a hash of
/// its body. A newer delivery replaces an older one.
#[derive(Debug, Default)]
pub(super) struct RecentBodies {
    hasher: RandomState,
    slots: OnceLock<Box<[AtomicU64]>>,
}

impl RecentBodies {
    /// Notes a delivery, and returns whether its ID has recently arrived with another body.
    pub(super) fn differs(&self, id: &RecordId, body: &[u8]) -> bool {
        let slots = self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        let id = self.hasher.hash_one(id);
        let new = (id >> 32 << 32) | (self.hasher.hash_one(body) >> 32);
        let old = slots[id as usize % SLOTS].swap(new, Relaxed);
        old >> 32 == new >> 32 && old != new
    }
}
