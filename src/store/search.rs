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

/// Lifetimes from this value up are markers.
const LOWEST_MARKER: Duration = Duration::from_secs(50 * YEAR);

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
