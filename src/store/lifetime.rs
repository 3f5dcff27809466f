//! Encodes the state of an interrupted request in the time for which its record is kept.
//!
//! A request owns the record of its idempotency key for a limited time, the *lease*. If the process dies, the lease
//! ends, and the record is *abandoned*. The store then keeps it for a further time, its *lifetime* (the field
//! [`Lease::unsettled`]). The *recovery scan*, a background task, lists abandoned records. If the request has left
//! *work* to finish, such as a charge without its booking, the scan calls a recovery function that the application
//! provides.
//!
//! The scan has to know why a record is being kept, but stores have no column for that. So lifetimes of 50 years or
//! more, which nobody needs literally, are *markers* that stand for a state. For example, a lifetime of 100 years means
//! "keep until the work is finished". A listing that shows "abandoned for 1 hour, expires in 100 years less 1 hour"
//! adds up to that marker again. **Code that changes a lifetime therefore also changes the record's state.**
//!
//! Other modules see the state as a [`Kept`]. Existing records contain the following values, so none may change its
//! meaning. The last column is the release of this crate that first wrote the value.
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

/// Any shorter lifetime is an ordinary TTL.
const LOWEST_MARKER: Duration = years(50);

// The markers from the table in the module's documentation.
const UNTIL_FINISHED: Duration = years(100);
#[cfg(feature = "redis")]
const UNTIL_FINISHED_ON_REDIS: Duration = years(99);
const LONG_RETENTION: Duration = years(150);
const WITHOUT_WORK: Range<Duration> = years(160)..years(210);

/// The states that have one fixed marker each. A new state of that kind has to be added here, or it is read back as
/// [`Kept::ForEver`].
const FIXED_MARKERS: [Kept; 6] = [
    Kept::UntilFinished,
    Kept::ForLongRetention,
    Kept::Stuck(Stuck::NoRecovery),
    Kept::Stuck(Stuck::StepTooOld),
    Kept::Stuck(Stuck::Blocked),
    Kept::Stuck(Stuck::WrongResult),
];

/// How far a reported lifetime may be from its marker. A store reads its clock several times for a record, and some
/// versions round.
const TOLERANCE: Duration = Duration::from_secs(24 * 60 * 60);

/// How late a client's retry may still arrive. A recovered response, and a record that turns out to have no work, are
/// kept for at least this long.
pub(crate) const LATE_RETRIES: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The range, from now, that contains the `purge_at` of a record which a SQL store has *marked* for the recovery scan.
///
/// `purge_at` is the indexed column by which a SQL store finds the rows to delete. It is separate from the lifetime.
/// Setting it to a time in this range lets the scan find unfinished records through that index, without reading any
/// others. Completing a record removes its mark. The range is deliberately unusual, because a response that is kept for
/// that long would look marked too.
pub(crate) const MARKED: Range<Duration> = years(61)..years(68);

/// The time until the `purge_at` of a record that has just been marked. It stays within [`MARKED`] for six years.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
const NEW_MARK: Duration = years(67);

/// How long an abandoned record is kept.
///
/// The variants have to stay ordered from shortest to longest, because callers combine two states with `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kept {
    /// The record expires after this time.
    For(Duration),
    /// The record is kept until its work is finished, because the request may have stopped halfway.
    ///
    /// A TTL would be unsafe, because the service may be down for any time. Nor can the TTL be lifted once there is
    /// work: a transaction of the application leaves its proof in another table, and does not change this record.
    /// Unlike with `ForEver`, the recovery scan may delete the record if it finds no work.
    UntilFinished,
    /// The user has configured a real lifetime of 50 years or more. It is replaced by this marker, so that it cannot be
    /// mistaken for another one.
    ForLongRetention,
    /// The record is kept until its work is finished, but the recovery scan deletes it after this time if it has no
    /// work to finish.
    ///
    /// This is for a request whose retries are rejected after a crash, which the scan has to report. With an ordinary
    /// TTL, the record could not be [marked](MARKED), and the scan would take hours to find it in a large table.
    WithoutWork(Duration),
    /// The record is kept because no recovery can finish its work.
    Stuck(Stuck),
    /// The record never expires. It is kept until someone, usually an operator, resolves it.
    ForEver,
}

/// Why no recovery function can finish a record's work, so that it needs a retry or an operator.
///
/// Each value is the marker's lifetime in years. The next request that takes the record sets a new lifetime, and so
/// clears the reason. The order matters too: the scan replaces a reason only by a higher one, so that instances with
/// different options do not keep overwriting each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stuck {
    /// No recovery function is responsible for the work.
    NoRecovery = 211,
    /// A call to another service has an unknown outcome, and is too old to repeat, because that service may no longer
    /// recognize it as a duplicate.
    StepTooOld = 212,
    /// The key may not run again, because of `OnAbandoned::Refuse` or a refusal from `OnAbandoned::ask`.
    Blocked = 213,
    /// An operator has entered the result of a call by hand, and that result has the wrong type.
    WrongResult = 214,
}

impl Kept {
    /// Returns the state of a record that is kept for this time.
    pub(crate) fn retained(time: Duration) -> Self {
        if time < LOWEST_MARKER { Self::For(time) } else { Self::ForLongRetention }
    }

    /// Returns the state of a listed record.
    pub(crate) fn of(summary: &Summary) -> Self {
        // The summary of a stuck key says that it never expires, so its lifetime no longer shows the reason.
        match summary.stuck {
            Some(reason) => Self::Stuck(reason),
            None => Self::read(summary.phase, summary.expires_in),
        }
    }

    /// Decodes the state from the times that a store reports. A record that is not abandoned has a lifetime of zero.
    pub(super) fn read(phase: Phase, expires_in: Duration) -> Self {
        let Phase::Abandoned { since } = phase else { return Self::For(Duration::ZERO) };
        let lifetime = since.saturating_add(expires_in);

        if lifetime < LOWEST_MARKER {
            return Self::For(lifetime);
        }
        if WITHOUT_WORK.contains(&lifetime) {
            // Whole minutes were written, so rounding removes the imprecision of the store's times.
            return Self::WithoutWork(round_to_minutes(lifetime - WITHOUT_WORK.start));
        }
        FIXED_MARKERS.into_iter().find(|state| lifetime.abs_diff(state.lifetime()) < TOLERANCE).unwrap_or(Self::ForEver)
    }

    /// Encodes the state as the lifetime that a store saves.
    pub(crate) fn lifetime(self) -> Duration {
        match self {
            Self::For(time) => time,
            Self::UntilFinished => UNTIL_FINISHED,
            Self::ForLongRetention => LONG_RETENTION,
            Self::WithoutWork(time) => {
                // A longer time would leave the range, and be read back as another state.
                let longest_time = WITHOUT_WORK.end - WITHOUT_WORK.start - TOLERANCE;
                if time < longest_time { WITHOUT_WORK.start + round_up_to_minutes(time) } else { LONG_RETENTION }
            }
            Self::Stuck(reason) => years(reason as u64),
            Self::ForEver => Duration::MAX,
        }
    }

    /// Returns how long after its lease the recovery scan may delete the record if it has no work. Returns `None` if
    /// the record expires by itself, or has to stay.
    pub(crate) fn without_work(self) -> Option<Duration> {
        match self {
            Self::UntilFinished => Some(LATE_RETRIES),
            Self::WithoutWork(time) => Some(time),
            Self::For(_) | Self::ForLongRetention | Self::Stuck(_) | Self::ForEver => None,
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
    /// Creates a lease of this length, after which the record is kept as `kept` says.
    pub(crate) fn new(term: Duration, kept: Kept) -> Self {
        Self { term, unsettled: kept.lifetime() }
    }

    /// Sets how long the record is kept after the lease.
    pub(crate) fn keep(&mut self, kept: Kept) {
        self.unsettled = kept.lifetime();
    }

    /// Extends how long the record is kept after the lease, but never shortens it.
    pub(crate) fn keep_at_least(&mut self, kept: Kept) {
        self.unsettled = self.unsettled.max(kept.lifetime());
    }
}

/// Returns the time until `purge_at` for a record that is kept for `unsettled` after its lease. A record that is kept
/// at least until its work is finished gets the [mark](MARKED) instead.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) fn purge_after(unsettled: Duration) -> Duration {
    if unsettled >= UNTIL_FINISHED { NEW_MARK } else { unsettled }
}

/// Returns the lifetime as Redis stores it. Releases up to 0.1.5 wrote 100 years there to mean "forever", and such
/// records may still exist. So on Redis, "until finished" is written as 99 years.
#[cfg(feature = "redis")]
pub(super) fn to_redis(unsettled: Duration) -> Duration {
    if unsettled == UNTIL_FINISHED { UNTIL_FINISHED_ON_REDIS } else { unsettled }
}

/// Undoes [`to_redis`]: converts the TTL of a Redis record with the lifetime `stored` into the time that the other
/// stores would report.
#[cfg(feature = "redis")]
pub(super) fn from_redis(stored: Duration, ttl: Duration) -> Duration {
    match stored {
        // Up to 0.1.5, this lifetime meant "forever" on Redis.
        UNTIL_FINISHED => Duration::MAX,
        UNTIL_FINISHED_ON_REDIS => ttl.saturating_add(UNTIL_FINISHED - UNTIL_FINISHED_ON_REDIS),
        _ => ttl,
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
    match Kept::of(summary) {
        Kept::For(time) | Kept::WithoutWork(time) => Some(time),
        Kept::UntilFinished | Kept::ForLongRetention | Kept::Stuck(_) | Kept::ForEver => None,
    }
}

/// Rounds the whole seconds of a time to the nearest minute.
fn round_to_minutes(time: Duration) -> Duration {
    let minutes = (time.as_secs() + 30) / 60;
    Duration::from_secs(minutes * 60)
}

/// Rounds the whole seconds of a time up to a minute.
fn round_up_to_minutes(time: Duration) -> Duration {
    Duration::from_secs(time.as_secs().next_multiple_of(60))
}

const fn years(count: u64) -> Duration {
    Duration::from_secs(count * 365 * 24 * 60 * 60)
}
