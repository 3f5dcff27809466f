//! Reads and writes the states that a record stores as a lifetime, so that they need no column.
//!
//! The lifetime is the time for which an abandoned record is kept after its lease. So code that changes a lifetime also
//! changes the record's state. All of these values are stored data.
//!
//! | years | state | since |
//! | --- | --- | --- |
//! | below 50 | [`Kept::For`], an ordinary TTL | 0.1.0 |
//! | 99, on Redis only | `UntilFinished`. There, 100 years count as `ForEver`, which they meant up to 0.1.5 | 0.1.6 |
//! | 100 | [`Kept::UntilFinished`] | 0.1.4 |
//! | 150 | [`Kept::ForLongRetention`] | 0.1.6 |
//! | 160 to 210 | [`Kept::WithoutWork`], whose time is the part above 160 years, in whole minutes | 0.3.0 |
//! | 211 to 214 | [`Kept::Stuck`], by its reason | 0.1.6 |
//! | any other, or no expiry | [`Kept::ForEver`] | 0.1.0 |
//! | 67, as a SQL store's `purge_at` | the [mark](MARKED) of a record that is kept for 100 years or more | 0.1.4 |

use std::{ops::Range, time::Duration};

use super::{Lease, Phase, Summary};

const LOWEST_MARKER: Duration = years(50);
const UNTIL_FINISHED: Duration = years(100);
const LONG_RETENTION: Duration = years(150);
const WITHOUT_WORK: Range<Duration> = years(160)..years(210);

/// The tolerance when comparing lifetimes. A store reads its clock several times for a record, and some versions round.
const TOLERANCE: Duration = Duration::from_secs(24 * 60 * 60);

/// How late a client's retry may still arrive. A recovered response, and a record that turns out to have no work, are
/// kept for at least this long.
pub(crate) const LATE_RETRIES: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The range, from now, that contains the `purge_at` of a marked record. The purge's index finds these records without
/// reading any others, and completing a record removes its mark. The range is deliberately unusual, because completed
/// records with such a retention would look marked too.
pub(crate) const MARKED: Range<Duration> = years(61)..years(68);

/// How long an abandoned record is kept, from shortest to longest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kept {
    For(Duration),
    /// The work may be partially completed. Unlike with `ForEver`, the scan may remove the record if it has no steps. A
    /// TTL is unsafe, because a receipt cannot extend its record's life, and a service may be down for any time.
    UntilFinished,
    /// For a retention that is long enough to be mistaken for another state.
    ForLongRetention,
    /// Until the work is finished, but the scan deletes the record after this time if it has no work. A real expiry
    /// could not have a mark, so the scan would take hours to find a blocked key in a large table.
    WithoutWork(Duration),
    Stuck(Stuck),
    /// Until the key is settled.
    ForEver,
}

/// Why no recovery can finish a key's work. As a lifetime, it rewrites no steps, and every claim removes it.
///
/// Each value is that lifetime in years. A reason can only replace one with a lower value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stuck {
    NoRecovery = 211,
    StepTooOld = 212,
    /// `Refuse` or `ask` blocks the key.
    Blocked = 213,
    /// An operator has settled a step with a result of the wrong type.
    WrongResult = 214,
}

impl Kept {
    /// Returns the state of a record that is kept for this time.
    pub(crate) fn retained(time: Duration) -> Self {
        if time < LOWEST_MARKER { Self::For(time) } else { Self::ForLongRetention }
    }

    pub(crate) fn of(summary: &Summary) -> Self {
        summary.stuck.map_or_else(|| Self::read(summary.phase, summary.expires_in), Self::Stuck)
    }

    /// A record that is not abandoned has a lifetime of zero.
    pub(super) fn read(phase: Phase, expires_in: Duration) -> Self {
        let Phase::Abandoned { since } = phase else { return Self::For(Duration::ZERO) };
        let lifetime = since.saturating_add(expires_in);
        if lifetime < LOWEST_MARKER {
            return Self::For(lifetime);
        }
        if WITHOUT_WORK.contains(&lifetime) {
            return Self::WithoutWork(Duration::from_secs(((lifetime - WITHOUT_WORK.start).as_secs() + 30) / 60 * 60));
        }
        let stuck = [Stuck::NoRecovery, Stuck::StepTooOld, Stuck::Blocked, Stuck::WrongResult].map(Self::Stuck);
        let mut states = [Self::UntilFinished, Self::ForLongRetention].into_iter().chain(stuck);
        states.find(|state| lifetime.abs_diff(state.lifetime()) < TOLERANCE).unwrap_or(Self::ForEver)
    }

    pub(crate) fn lifetime(self) -> Duration {
        match self {
            Self::For(time) => time,
            Self::UntilFinished => UNTIL_FINISHED,
            Self::WithoutWork(time) if time < LOWEST_MARKER - TOLERANCE => {
                WITHOUT_WORK.start + Duration::from_secs(time.as_secs().next_multiple_of(60))
            }
            Self::WithoutWork(_) | Self::ForLongRetention => LONG_RETENTION,
            Self::Stuck(reason) => years(reason as u64),
            Self::ForEver => Duration::MAX,
        }
    }

    /// Returns how long after its lease the recovery scan may delete the record if it has no work.
    pub(crate) fn without_work(self) -> Option<Duration> {
        match self {
            Self::UntilFinished => Some(LATE_RETRIES),
            Self::WithoutWork(time) => Some(time),
            _ => None,
        }
    }
}

impl Stuck {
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

impl Lease {
    pub(crate) fn new(term: Duration, kept: Kept) -> Self {
        Self { term, unsettled: kept.lifetime() }
    }

    pub(crate) fn keep(&mut self, kept: Kept) {
        self.unsettled = kept.lifetime();
    }

    pub(crate) fn keep_at_least(&mut self, kept: Kept) {
        self.unsettled = self.unsettled.max(kept.lifetime());
    }
}

/// Returns the time until `purge_at` for a record that is kept for `unsettled` after its lease.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn purge_after(unsettled: Duration) -> Duration {
    if unsettled >= UNTIL_FINISHED { years(67) } else { unsettled }
}

/// Returns the lifetime as Redis stores it.
#[cfg(feature = "redis")]
pub(super) fn to_redis(unsettled: Duration) -> Duration {
    if unsettled == UNTIL_FINISHED { years(99) } else { unsettled }
}

/// Converts the TTL of a record with this stored lifetime into the time that the other stores report.
#[cfg(feature = "redis")]
pub(super) fn from_redis(stored: Duration, left: Duration) -> Duration {
    match stored {
        UNTIL_FINISHED => Duration::MAX,
        _ if stored == to_redis(UNTIL_FINISHED) => left.saturating_add(UNTIL_FINISHED - stored),
        _ => left,
    }
}

/// Returns the time until a record without work expires, or until the recovery scan deletes it.
#[must_use]
pub fn expiry_without_work(summary: &Summary) -> Duration {
    match (summary.phase, Kept::of(summary).without_work()) {
        (Phase::Abandoned { since }, Some(kept)) => kept.saturating_sub(since),
        _ => summary.expires_in,
    }
}

/// Returns how long an abandoned record is kept after its lease if it has no work. That is at least its layer's
/// retention. Returns `None` if the record does not show such a time.
#[must_use]
pub fn recorded_retention(summary: &Summary) -> Option<Duration> {
    if let Kept::For(time) | Kept::WithoutWork(time) = Kept::of(summary) { Some(time) } else { None }
}

const fn years(count: u64) -> Duration {
    Duration::from_secs(count * 365 * 24 * 60 * 60)
}
