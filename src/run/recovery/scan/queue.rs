//! Starts due recoveries with a concurrency limit that the functions share, and slows down while they fail.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use super::engines::Engines;
use crate::{
    run::recovery::{Due, Tried},
    store::Token,
};

/// How many recoveries of one scan run at the same time.
const RECOVERIES: usize = 16;

/// A backlog leaves room for one recovery of each idle function, up to this many, because its own calls may all hang.
const MOST_RESERVED: usize = 4;

/// The time between two starts after a failure. It is short, because some keys fail for reasons of their own, and must
/// not hold up the others.
const LONGEST_GAP_MILLIS: u32 = 50;

#[derive(Default)]
pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    has_news: Notify,
    /// The time between two starts. Each success shortens it.
    gap_millis: AtomicU32,
}

/// The last number in each key is that of the entry.
#[derive(Default)]
struct Waiting {
    scheduled: BTreeMap<(Instant, u64), Entry>,
    /// The due recoveries, by the name of their function.
    shares: BTreeMap<Arc<str>, Share>,
    entries: u64,
}

#[derive(Default)]
struct Share {
    /// The records with the fewest recoveries go first, so those whose recovery always fails or hangs starve no other.
    ready: BTreeMap<(u8, Instant, u64), Entry>,
    running: usize,
    last_start: Option<Instant>,
    /// Whether the recovery that ended last has finished its work.
    is_healthy: bool,
}

/// A recovery, and the cell of its ticket.
type Entry = (Due, Weak<OnceLock<()>>);

/// A recovery in the queue. Dropping this cancels it, unless it has begun.
pub(super) struct Ticket {
    /// The token that it replaces.
    pub(super) token: Token,
    due_at: Instant,
    begun: Arc<OnceLock<()>>,
}

impl Queue {
    pub(super) fn add(&self, due: Due, due_at: Instant) -> Ticket {
        let ticket = Ticket { token: due.token, due_at, begun: Arc::default() };
        let mut waiting = self.lock();
        waiting.entries += 1;
        let place = (due_at, waiting.entries);
        waiting.scheduled.insert(place, (due, Arc::downgrade(&ticket.begun)));
        self.has_news.notify_one();
        ticket
    }

    /// Never returns.
    pub(super) async fn keep_starting(self: &Arc<Self>, engines: &Engines) {
        loop {
            let (due, ticket) = self.next(engines).await;
            let queue = Arc::clone(self);
            tokio::spawn(async move {
                let name = Arc::clone(&due.name);
                let gap = &queue.gap_millis;
                // The recovery runs in its own task, so that a panic counts as an ordinary failure.
                let tried = tokio::spawn(due.recover()).await;
                match tried {
                    Ok(Tried::Finished) => gap.store(gap.load(Relaxed) * 15 / 16, Relaxed),
                    Ok(Tried::Failed) | Err(_) => gap.store(LONGEST_GAP_MILLIS, Relaxed),
                    Ok(Tried::NotBegun) => {}
                }
                drop(ticket);
                queue.lock().shares.entry(name).and_modify(|share| {
                    share.running -= 1;
                    share.is_healthy = matches!(tried, Ok(Tried::Finished));
                });
                queue.has_news.notify_one();
            });
            let gap = self.gap_millis.load(Relaxed);
            if gap > 0 {
                sleep(Duration::from_millis(gap.into())).await;
            }
        }
    }

    async fn next(&self, engines: &Engines) -> Entry {
        loop {
            let functions = engines.functions();
            let next = self.lock().take(functions);
            match next {
                Ok(entry) => return entry,
                Err(Some(due_at)) => drop(timeout_at(due_at, self.has_news.notified()).await),
                Err(None) => self.has_news.notified().await,
            }
        }
    }

    // No code of the user runs under the lock.
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Waiting {
    /// Returns the recovery that begins now, or else the time at which the next one is due.
    fn take(&mut self, functions: usize) -> Result<Entry, Option<Instant>> {
        let now = Instant::now();
        while let Some(first) = self.scheduled.first_entry().filter(|first| first.key().0 <= now) {
            let ((due_at, number), entry) = first.remove_entry();
            let share = self.shares.entry(Arc::clone(&entry.0.name)).or_default();
            share.ready.insert((entry.0.token.recoveries(), due_at, number), entry);
        }
        while let Some(share) = self.next_share(functions)
            && let Some((_, entry)) = share.ready.pop_first()
        {
            if entry.1.upgrade().is_some_and(|begun| begun.set(()).is_ok()) {
                share.running += 1;
                share.last_start = Some(now);
                return Ok(entry);
            }
        }
        Err(self.scheduled.keys().next().map(|(due_at, _)| *due_at))
    }

    /// Returns the function that may start a recovery now, and has the fewest running. Equals take turns.
    ///
    /// A function that fails at once always has the fewest, and would get every start. So healthy functions go first,
    /// as long as they leave enough places for the others to draw level.
    fn next_share(&mut self, functions: usize) -> Option<&mut Share> {
        let free = RECOVERIES - self.shares.values().map(|share| share.running).sum::<usize>();
        let busy = self.shares.values().filter(|share| share.running > 0).count();
        let reserved = functions.saturating_sub(busy).min(MOST_RESERVED);
        let backlogs = Vec::from_iter(self.shares.values().filter(|it| !it.ready.is_empty()).map(|it| it.running));
        let lead = |share: &Share| backlogs.iter().map(|other| share.running.saturating_sub(*other)).sum::<usize>();
        let has_room = |share: &Share| free > if share.running == 0 { 0 } else { reserved + lead(share) };
        let candidates = self.shares.values_mut().filter(|share| !share.ready.is_empty() && has_room(share));
        candidates.min_by_key(|share| (!share.is_healthy, share.running, share.last_start))
    }
}

impl Ticket {
    pub(super) fn has_ended(&self) -> bool {
        Arc::weak_count(&self.begun) == 0
    }

    /// Returns whether it has been due for this long without beginning.
    pub(super) fn is_late_by(&self, time: Duration) -> bool {
        self.begun.get().is_none() && self.due_at.elapsed() >= time
    }
}
