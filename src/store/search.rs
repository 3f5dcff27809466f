//! How the built-in stores help the recovery scan find partially completed work.
//!
//! A SQL store *marks* a record whose work may be partially completed. The mark is a `purge_at` so far in the future
//! that the purge's index finds the marked records without reading any others. The mark therefore needs no column and
//! no migration, and completing the record removes it.
//!
//! In every store, the lifetime of an abandoned record encodes why it is [`Kept`], and whether it is [`Stuck`].

use std::{ops::Range, time::Duration};

use super::{Phase, Summary};

const YEAR: u64 = 365 * 24 * 60 * 60;

/// The lifetime of a record whose work may be partially completed. It means "until the work is finished".
///
/// It differs from the "forever" of a key that has to be settled, so that the recovery scan can remove such a record if
/// it has no steps.
// A shorter time is unsafe, because a receipt cannot extend its record's life, and a service may be down for any time.
pub(crate) const UNTIL_FINISHED: Duration = Duration::from_secs(100 * YEAR);

/// How late a client's retry may still arrive. A recovered response, and a record that turns out to have no work, are
/// kept for at least this long.
pub(crate) const LATE_RETRIES: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The lifetimes of a layer that runs a request at most once. They also mean "until the work is finished". The part
/// above the start of this range is the time after which the recovery scan deletes the record if it has no work. A real
/// expiry could not have a mark, so the scan would take hours to find a blocked key in a large table.
const WITHOUT_WORK: Range<Duration> = Duration::from_secs(160 * YEAR)..Duration::from_secs(210 * YEAR);

/// Lifetimes from this value up are markers.
pub(crate) const LOWEST_MARKER: Duration = Duration::from_secs(50 * YEAR);

/// Replaces any retention that is long enough to be mistaken for a marker.
const LONG_RETENTION: Duration = Duration::from_secs(150 * YEAR);

/// The tolerance when comparing lifetimes. A store reads its clock several times for a record, and some versions round.
const TOLERANCE: Duration = Duration::from_secs(24 * 60 * 60);

/// The range, from now, that contains the `purge_at` of a marked record. The range is deliberately unusual, because
/// completed records with such a retention would look marked too.
pub(crate) const MARKED: Range<Duration> = Duration::from_secs(61 * YEAR)..Duration::from_secs(68 * YEAR);

/// How long an abandoned record is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    Briefly,
    UntilFinished,
    /// For this many whole minutes after its lease, unless it has work by then.
    WithoutWork(u64),
    ForLongRetention,
    ForEver,
}

/// Why no recovery can finish a key's work.
///
/// The recovery scan records the reason as a special lifetime of the record. That way the scan rewrites no steps, and
/// every claim removes the mark.
///
/// Each value is that lifetime in years. A mark can only replace a mark with a lower value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stuck {
    NoRecovery = 211,
    StepTooOld = 212,
    /// `Refuse` or `ask` blocks the key.
    Blocked = 213,
    /// An operator has settled a step with a result of the wrong type.
    WrongResult = 214,
}

/// When a store marks the records of a layer that has a recovery scan.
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

impl Kept {
    pub(crate) fn of(summary: &Summary) -> Self {
        match lifetime(summary.phase, summary.expires_in) {
            lifetime if lifetime < LOWEST_MARKER => Self::Briefly,
            lifetime if lifetime.abs_diff(UNTIL_FINISHED) < TOLERANCE => Self::UntilFinished,
            lifetime if lifetime.abs_diff(LONG_RETENTION) < TOLERANCE => Self::ForLongRetention,
            lifetime if WITHOUT_WORK.contains(&lifetime) => {
                Self::WithoutWork(((lifetime - WITHOUT_WORK.start).as_secs() + 30) / 60)
            }
            _ => Self::ForEver,
        }
    }

    /// Returns the lifetime with which every scan deletes a record without work `time` after its lease.
    pub(crate) fn mark_without_work(time: Duration) -> Duration {
        match time < LOWEST_MARKER - TOLERANCE {
            true => WITHOUT_WORK.start + Duration::from_secs(time.as_secs().next_multiple_of(60)),
            false => LONG_RETENTION,
        }
    }

    /// Returns how long after its lease the recovery scan may delete the record if it has no work.
    pub(crate) fn without_work(self) -> Option<Duration> {
        match self {
            Self::UntilFinished => Some(LATE_RETRIES),
            Self::WithoutWork(minutes) => Some(Duration::from_secs(minutes * 60)),
            Self::Briefly | Self::ForLongRetention | Self::ForEver => None,
        }
    }
}

impl Stuck {
    /// Reads the mark of a record.
    pub(super) fn of(phase: Phase, expires_in: Duration) -> Option<Self> {
        let mut all = [Self::NoRecovery, Self::StepTooOld, Self::Blocked, Self::WrongResult].into_iter();
        all.find(|reason| lifetime(phase, expires_in).abs_diff(reason.mark()) < TOLERANCE)
    }

    pub(crate) fn mark(self) -> Duration {
        Duration::from_secs(self as u64 * YEAR)
    }

    /// Returns the name that the log and `idempotency list` show.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::NoRecovery => "no-recovery",
            Self::StepTooOld => "step-too-old",
            Self::Blocked => "blocked",
            Self::WrongResult => "wrong-result",
        }
    }
}

/// Returns how long a record is kept after its lease, or zero unless it is abandoned.
fn lifetime(phase: Phase, expires_in: Duration) -> Duration {
    if let Phase::Abandoned { since } = phase { since.saturating_add(expires_in) } else { Duration::ZERO }
}

/// Returns how long an abandoned record is kept under this retention.
pub(crate) fn unlike_markers(retention: Duration) -> Duration {
    if retention < LOWEST_MARKER { retention } else { LONG_RETENTION }
}

/// Returns the time until `purge_at` for a record that is kept for `unsettled` after its lease.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn purge_after(unsettled: Duration) -> Duration {
    if unsettled >= UNTIL_FINISHED { Duration::from_secs(67 * YEAR) } else { unsettled }
}

/// Returns the time until a record without work expires, or until the recovery scan deletes it.
pub(crate) fn expiry_without_work(summary: &Summary) -> Duration {
    match (summary.phase, Kept::of(summary).without_work()) {
        (Phase::Abandoned { since }, Some(kept)) => kept.saturating_sub(since),
        _ => summary.expires_in,
    }
}

/// Returns how long an abandoned record is kept after its lease if it has no work. That is at least its layer's
/// retention. Returns `None` if the record does not show such a time.
pub(crate) fn recorded_retention(summary: &Summary) -> Option<Duration> {
    match Kept::of(summary) {
        Kept::Briefly => Some(lifetime(summary.phase, summary.expires_in)),
        kept @ Kept::WithoutWork(_) => kept.without_work(),
        Kept::UntilFinished | Kept::ForLongRetention | Kept::ForEver => None,
    }
}
