//! What the recovery scan asks of the listing of a built-in store.

use std::{ops::Range, time::Duration};

/// When a store [marks](super::lifetime::MARKED) the records of a layer that has a recovery scan.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(dead_code, reason = "only some stores have marks")]
pub(crate) enum Marks {
    /// The store does not support [`Part::PurgedIn`].
    #[default]
    None,
    AtClaim,
    /// A new record usually gets its mark only with its first renewal.
    AtRenewal,
}

/// Which records a listing reads. A store that does not support the variant reads all records from the beginning.
#[derive(Debug, Clone, Default)]
#[allow(dead_code, reason = "only some stores know parts")]
pub(crate) enum Part {
    #[default]
    All,
    /// All records, starting at a position that `random` selects. Most completed records expire within `retention`.
    FromAnywhere { random: u64, retention: Duration },
    /// The records whose `purge_at` is in this range from now. A record may appear on two pages.
    PurgedIn(Range<Duration>),
    /// The record with this key, in the filter's scope.
    Key(crate::key::IdempotencyKey),
}
