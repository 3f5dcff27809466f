//! Selects the first requests of each route for a check that is too expensive for all of them.
//!
//! For example, `warnings` searches request bodies for passwords. A route such as `POST /users` usually gets similar
//! bodies, so a [`Sampler`] selects only its first hundred. It also has a flag for each route, so that the warning is
//! logged only once.
//!
//! The table has a fixed size, because clients can invent any number of paths. If it is full, routes share a slot,
//! which can only cost a warning.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    },
};

/// How many requests of a route are checked. One is not enough, because a field can be optional.
const SAMPLES_PER_ROUTE: u8 = 100;

/// The number of slots at which the search for a route can start.
const SLOTS: usize = 1024;

/// How many consecutive slots are searched for a route. The table has this many extra slots, so a search never wraps.
const PROBES: usize = 16;

/// Counts the samples of each route in a hash table of fixed size, which the first request allocates.
///
/// Once a route has had its samples, its requests only read the table, and take no lock.
#[derive(Debug, Default)]
pub(super) struct Sampler(OnceLock<Box<[Slot]>>);

#[derive(Debug, Default)]
struct Slot {
    /// The hash of the route that occupies this slot.
    route: OnceLock<u64>,
    /// How many requests have been sampled.
    samples: AtomicU8,
    /// Whether a warning has been logged for the route.
    is_reported: AtomicBool,
}

impl Sampler {
    /// Counts a request as a sample of its route, which consists of the method and the path's `segments`.
    ///
    /// Returns the flag that says whether the route has been reported, or `None` if the route has had all its samples.
    pub(super) fn take_sample<'a>(
        &self,
        method: &str,
        segments: impl IntoIterator<Item = &'a str>,
    ) -> Option<&AtomicBool> {
        let mut hasher = DefaultHasher::new();
        for segment in segments {
            segment.hash(&mut hasher);
        }
        method.hash(&mut hasher);
        let slot = self.find_or_occupy_slot(hasher.finish());

        // The count stops at its limit. `Relaxed` is enough, because no other memory depends on it.
        let increment = |samples: u8| (samples < SAMPLES_PER_ROUTE).then(|| samples + 1);
        let is_sample = slot.samples.fetch_update(Relaxed, Relaxed, increment).is_ok();
        is_sample.then_some(&slot.is_reported)
    }

    /// Returns the slot of a route. A new route occupies the first free slot that its search meets.
    fn find_or_occupy_slot(&self, route_hash: u64) -> &Slot {
        let slots = self.0.get_or_init(|| (0..SLOTS + PROBES).map(|_| Slot::default()).collect());
        let first = route_hash as usize % SLOTS;

        for slot in &slots[first..first + PROBES] {
            let occupant = *slot.route.get_or_init(|| route_hash);
            if occupant == route_hash {
                return slot;
            }
        }

        // In a full table, a new route shares a slot, so that it is still checked while that slot has samples left.
        &slots[first]
    }
}
