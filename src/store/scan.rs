//! The hints that the recovery scan and a built-in store exchange in a listing.
//!
//! The [recovery scan](../../ARCHITECTURE.md#glossary) looks for a few abandoned records among millions of completed
//! ones. To avoid reading them all, it puts a [`Part`] into the [`Filter`](super::Filter) of its listings. Each
//! [`Page`](super::Page) reports the store's [`Marks`], from which the scan learns which parts are worth asking for.

use std::{ops::Range, time::Duration};

use crate::key::IdempotencyKey;

/// When a store [marks](super::lifetime::MARKED) the records of a layer that has a recovery scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(dead_code, reason = "only some stores have marks")]
pub(crate) enum Marks {
    /// The store has no marks, and does not support [`Part::PurgedIn`].
    #[default]
    None,
    /// A record gets its mark when it is claimed.
    AtClaim,
    /// A new record usually gets its mark only with its first renewal.
    AtRenewal,
}

/// Which records a listing reads. A store that does not support the variant reads all records from the beginning.
#[derive(Debug, Clone, Default)]
#[allow(dead_code, reason = "only some stores can list a part of their records")]
pub(crate) enum Part {
    /// All records, from the beginning.
    #[default]
    All,
    /// The records from a random position onwards.
    FromAnywhere {
        /// The random number that selects the position.
        random: u64,
        /// The time within which most completed records expire. A SQL store picks a record by its time of expiry.
        retention: Duration,
    },
    /// The records whose `purge_at` is in this range from now. A record may appear on two pages.
    PurgedIn(Range<Duration>),
    /// The record with this key, in the filter's scope.
    Key(IdempotencyKey),
}
