//! The exponential backoff of a background task that has nothing to do.
//!
//! The purge and the [recovery scan](../../ARCHITECTURE.md#glossary) each ask their [`Backoff`] before they call the
//! store. An idle task wakes once in each interval, and may then call the store for a short time. The longer the task
//! has been idle, the longer is that interval.
//!
//! A database that scales to zero suspends only if nothing calls it for minutes. So the tasks of a runtime do not each
//! double their own sleep. They count their intervals from a shared epoch, and therefore wake together.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle},
    time::Instant,
};

/// The possible intervals, from the longest to the shortest. Each divides the longer ones, so a task with a long
/// interval wakes only when the tasks with shorter intervals wake too.
const INTERVALS: [Duration; 5] = [
    Duration::from_secs(3600),
    Duration::from_secs(1800),
    Duration::from_secs(900),
    Duration::from_secs(450),
    Duration::from_secs(225),
];

/// How long an idle task may call the store after it has woken.
const AWAKE_TIME: Duration = Duration::from_secs(30);

/// Decides when a background task may call the store.
#[derive(Debug)]
pub(crate) struct Backoff {
    /// The time from which all tasks of this runtime count their intervals.
    epoch: Arc<Instant>,
    /// When the task last had work.
    idle_since: Instant,
    last_wake: Instant,
    next_wake: Instant,
}

impl Backoff {
    /// Creates the backoff of a task that is not idle yet. Call this on the runtime of that task.
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self { epoch: shared_epoch(), idle_since: now, last_wake: now, next_wake: now }
    }

    /// Returns the task to its usual pace, because it has work.
    pub(crate) fn reset(&mut self) {
        let now = Instant::now();
        self.idle_since = now;
        self.next_wake = now;
    }

    /// Advances the schedule, and returns when the task wakes next, or `None` if it may call the store now.
    pub(crate) fn advance(&mut self) -> Option<Instant> {
        let interval = self.interval()?;
        let now = Instant::now();

        if now >= self.next_wake {
            // The awake time counts from now instead of from the planned time. A task that is late, as in a process
            // that was frozen, then still gets all of it.
            self.last_wake = now;
            self.next_wake = self.next_multiple_of(interval, now);
        }

        let is_asleep = now >= self.last_wake + AWAKE_TIME;
        is_asleep.then_some(self.next_wake)
    }

    /// Shortens an idle task's sleep before its next call, so that it does a whole interval's work while it is awake.
    pub(crate) fn compress(&self, next_call: Instant) -> Instant {
        let Some(interval) = self.interval() else { return next_call };

        let share_awake = AWAKE_TIME.div_duration_f64(interval);
        let now = Instant::now();
        now + (next_call - now).mul_f64(share_awake)
    }

    /// Returns the current interval, or `None` if the task has not been idle for long enough to back off.
    fn interval(&self) -> Option<Duration> {
        // A task never sleeps for longer than it has been idle.
        let idle_for = self.idle_since.elapsed();
        INTERVALS.into_iter().find(|interval| *interval <= idle_for)
    }

    /// Returns the first time after `now` that is a whole number of intervals after the epoch.
    fn next_multiple_of(&self, interval: Duration, now: Instant) -> Instant {
        let epoch = *self.epoch;
        let passed_intervals = (now - epoch).as_secs() / interval.as_secs();
        epoch + Duration::from_secs((passed_intervals + 1) * interval.as_secs())
    }
}

/// The epoch of each runtime that has a task with a backoff. Runtimes in tests have their own clocks, so they cannot
/// share one epoch.
static EPOCHS: Mutex<Vec<RuntimeEpoch>> = Mutex::new(Vec::new());

struct RuntimeEpoch {
    runtime: runtime::Id,
    /// Only the tasks own the epoch, so the entry can be removed after the last of them has ended.
    epoch: Weak<Instant>,
}

/// Returns the epoch of the current runtime. If no other task of that runtime has one, the epoch is now.
fn shared_epoch() -> Arc<Instant> {
    let runtime = Handle::current().id();
    let mut epochs = EPOCHS.lock().unwrap_or_else(PoisonError::into_inner);
    epochs.retain(|entry| entry.epoch.strong_count() > 0);

    if let Some(entry) = epochs.iter().find(|entry| entry.runtime == runtime)
        && let Some(epoch) = entry.epoch.upgrade()
    {
        return epoch;
    }

    let epoch = Arc::new(Instant::now());
    epochs.push(RuntimeEpoch { runtime, epoch: Arc::downgrade(&epoch) });
    epoch
}
