//! Hints that let a background task find interrupted requests without reading the whole store.
//!
//! If a process dies in the middle of a request, that request's record stays *abandoned*: it has no response, and
//! nobody is working on it. The *recovery scan* lists the store to find such records, but there may be only a few among
//! millions of completed ones. So the scan and the built-in stores exchange two hints:
//!
//! * The scan puts a [`Part`] into its [`Filter`](super::Filter), to ask for only some of the records.
//! * The store reports its [`Marks`] in each [`Page`](super::Page), so the scan learns which parts are worth asking
//!   for.
//!
//! Marks rely on `purge_at`, the indexed column that tells a SQL store when to delete a row. The store *marks* an
//! unfinished record by setting that column to a time in [`MARKED`](super::lifetime::MARKED), over 60 years ahead. A
//! range query on the index then finds the marked records without reading any others.

use std::{ops::Range, time::Duration};

use crate::key::IdempotencyKey;

/// When a store marks an unfinished record that the recovery scan may have to find.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(dead_code, reason = "only some stores have marks")]
pub(crate) enum Marks {
    /// The store has no marks, and does not support [`Part::PurgedIn`].
    #[default]
    None,
    /// A record gets its mark as soon as a request takes (claims) it.
    AtClaim,
    /// A new record usually gets its mark only when its request first extends (renews) its hold on the record. A
    /// request that dies before that leaves an unmarked record.
    AtRenewal,
}

/// Which records a listing reads. A store that does not support the variant reads all records from the beginning.
#[derive(Debug, Clone, Default)]
#[allow(dead_code, reason = "only some stores can list a part of their records")]
pub(crate) enum Part {
    /// All records, from the beginning.
    #[default]
    All,
    /// The records from a random position onwards, so that short listings do not all read the same records.
    FromAnywhere {
        /// The random number that selects the position.
        random: u64,
        /// The time within which most completed records expire. A SQL store picks a record by its time of expiry.
        retention: Duration,
    },
    /// The records whose `purge_at` is in this range, counted from now. A record may appear on two pages.
    PurgedIn(Range<Duration>),
    /// The record with this idempotency key, for the user or tenant (the scope) that the filter names.
    Key(IdempotencyKey),
}
