//! The exponential backoff of a background task that has nothing to do.
//!
//! A database that scales to zero suspends only if nothing calls it for minutes. So the tasks of a runtime do not each
//! double their own sleep, but wake at the same multiples of their intervals.

use std::{
    iter::successors,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle},
    time::Instant,
};

/// Each interval is this time, halved up to `HALVINGS` times. The multiples of the longest are then common to all.
const LONGEST_INTERVAL: Duration = Duration::from_secs(60 * 60);
const HALVINGS: usize = 4;

/// How long a task may call the store after it has woken.
const AWAKE: Duration = Duration::from_secs(30);

/// The time from which the tasks of each runtime count their intervals. Runtimes in tests have their own clocks.
static EPOCHS: Mutex<Vec<(runtime::Id, Weak<Instant>)>> = Mutex::new(Vec::new());

/// Says when a task may call the store.
#[derive(Debug)]
pub(crate) struct Backoff {
    epoch: Arc<Instant>,
    idle_since: Instant,
    woke_at: Instant,
    wakes_at: Instant,
}

impl Backoff {
    /// Call this on the runtime of the task.
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self { epoch: epoch(), idle_since: now, woke_at: now, wakes_at: now }
    }

    /// Returns the task to its usual pace, because it has work.
    pub(crate) fn reset(&mut self) {
        self.idle_since = Instant::now();
        self.wakes_at = self.idle_since;
    }

    /// Returns when the task wakes, or `None` if it may call the store now.
    pub(crate) fn sleeps_until(&mut self) -> Option<Instant> {
        let interval = self.interval()?;
        let now = Instant::now();
        // A task that is late, as in a process that was frozen, still gets its whole time.
        if now >= self.wakes_at {
            let intervals = (now - *self.epoch).as_secs() / interval.as_secs();
            self.woke_at = now;
            self.wakes_at = *self.epoch + Duration::from_secs((intervals + 1) * interval.as_secs());
        }
        (now >= self.woke_at + AWAKE).then_some(self.wakes_at)
    }

    /// Shortens a sleep between two calls, so that the task does a whole interval's work while it is awake.
    pub(crate) fn compress(&self, until: Instant) -> Instant {
        let Some(interval) = self.interval() else { return until };
        let now = Instant::now();
        now + (until - now).mul_f64(AWAKE.div_duration_f64(interval))
    }

    /// A task never sleeps for longer than it has been idle.
    fn interval(&self) -> Option<Duration> {
        let intervals = successors(Some(LONGEST_INTERVAL), |interval| Some(*interval / 2));
        intervals.take(1 + HALVINGS).find(|interval| *interval <= self.idle_since.elapsed())
    }
}

fn epoch() -> Arc<Instant> {
    let runtime = Handle::current().id();
    let mut epochs = EPOCHS.lock().unwrap_or_else(PoisonError::into_inner);
    epochs.retain(|(_, epoch)| epoch.strong_count() > 0);
    let shared = epochs.iter().find(|(other, _)| *other == runtime).and_then(|(_, epoch)| epoch.upgrade());
    shared.unwrap_or_else(|| {
        let epoch = Arc::new(Instant::now());
        epochs.push((runtime, Arc::downgrade(&epoch)));
        epoch
    })
}
