//! What the stores of this crate offer to the search for half-done work, beyond a plain list.
//!
//! A SQL store *marks* a record that may be half done. The mark is a `purge_at` so far ahead that the index of the purge
//! finds these records without reading others. So it needs no column and no migration, and the completion removes it.
//!
//! In every store, the time for which an abandoned record is kept says why it is [`Kept`], and whether it is [`Stuck`].

use std::{ops::Range, time::Duration};

use super::{Phase, Summary};

const YEAR: u64 = 365 * 24 * 60 * 60;

/// How long a record is kept that may be half done. This stands for "until it is finished". It differs from the "for ever"
/// of a key that has to be settled, so that the search can remove such a record if it has no steps.
// A shorter time would not do, because a receipt cannot extend its record, and a service may be down for any time.
pub(crate) const UNTIL_FINISHED: Duration = Duration::from_secs(100 * YEAR);

/// From here on, a lifetime is a marker. Version 0.1.5 takes any up to [`UNTIL_FINISHED`] for that one.
const LOWEST_MARKER: Duration = Duration::from_secs(50 * YEAR);

/// Stands for each retention that would look like a marker.
const LONG_RETENTION: Duration = Duration::from_secs(150 * YEAR);

/// A store reads its clock more than once for a record, and a release may round.
const TOLERANCE: Duration = Duration::from_secs(24 * 60 * 60);

/// The time from now in which the `purge_at` of a marked record lies. It is an odd one, because completed records with
/// such a retention would look the same.
pub(crate) const MARKED: Range<Duration> = Duration::from_secs(61 * YEAR)..Duration::from_secs(68 * YEAR);

/// How long an abandoned record is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    Briefly,
    UntilFinished,
    ForLongRetention,
    ForEver,
}

/// Why no recovery can finish a key. The scan marks its record with a lifetime for that reason, so it rewrites no steps,
/// each claim removes the mark, and earlier releases only see a record that is kept for centuries.
///
/// Each value is that lifetime in years. A mark replaces only a lower one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stuck {
    NoRecovery = 211,
    StepTooOld = 212,
    /// `Refuse` or `ask` blocks it.
    Blocked = 213,
    /// An operator has given a step a result of another type.
    WrongResult = 214,
}

/// Which records a list reads. A store that does not know the part reads all records from the beginning.
#[derive(Debug, Clone, Default)]
#[allow(dead_code, reason = "only some stores know parts")]
pub(crate) enum Part {
    #[default]
    All,
    /// All records from a place that this random number chooses. Most completed records expire within `retention`.
    FromAnywhere { random: u64, retention: Duration },
    /// The records whose `purge_at` lies within this time from now. A record may be on two pages.
    PurgedIn(Range<Duration>),
    /// The record with this key in the scope of the filter.
    Key(crate::key::IdempotencyKey),
}

impl Kept {
    pub(crate) fn of(summary: &Summary) -> Self {
        match lifetime(summary.phase, summary.expires_in) {
            lifetime if lifetime < LOWEST_MARKER => Self::Briefly,
            lifetime if lifetime.abs_diff(UNTIL_FINISHED) < TOLERANCE => Self::UntilFinished,
            lifetime if lifetime.abs_diff(LONG_RETENTION) < TOLERANCE => Self::ForLongRetention,
            _ => Self::ForEver,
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

    /// Returns the name in the log and in `idempotency list`.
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
