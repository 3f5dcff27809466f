//! Limits how often short-lived owners, such as a `Once` for each job, start their background tasks.
//!
//! A purge or a scan calls the store as soon as it starts, which would cost more than the job. So once many owners
//! have been dropped, only a few new tasks in each [`TURN`] start at once. The others wait, and usually end with their
//! owner before they have called the store.
//!
//! A store has no identity, so all stores of a runtime share the turns. Jobs may visit them in a fixed order, so the
//! first task of a turn starts, and the nth has a chance of one in n. Ten thousand jobs then start about ten tasks.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{
    runtime::{self, Handle},
    time::{Instant, timeout},
};

use super::Stop;
use crate::random::random_uuid;

/// How many owners may be dropped before new tasks take turns.
const FREE_DROPS: usize = 16;

const TURN: Duration = Duration::from_secs(5);

/// A task without a turn waits this long for each live task. So at most four of them start in a second, however many
/// jobs run concurrently, and fewer if the store is too slow to let the earlier ones end.
const WAIT_PER_TASK: Duration = Duration::from_millis(250);

/// The usual interval of a task. The drops are forgotten if no turn has begun for this long.
const LONGEST_WAIT: Duration = Duration::from_secs(60);

/// Nothing announces the end of a runtime, so only this many of the most recently used entries are kept.
const MOST_ENTRIES: usize = 128;

/// Runtimes in tests have their own clocks, and must not delay each other.
static TURNS: Mutex<VecDeque<(runtime::Id, Chore, Arc<Turns>)>> = Mutex::new(VecDeque::new());

/// The kinds of tasks, each of which has its own turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Chore {
    Purge,
    Scan,
}

/// What a task has left undone when its owner was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Left {
    Nothing,
    /// A new turn begins at once, because jobs may add records faster than a few batches in each turn remove them.
    Backlog,
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    drops: AtomicUsize,
    /// Each task has a clone, until it has ended.
    tasks: Arc<()>,
    /// When the current turn began, and how many tasks have been created in it.
    turn: Mutex<Option<(Instant, usize)>>,
}

impl Turns {
    pub(super) fn of(runtime: &Handle, chore: Chore) -> Arc<Self> {
        let mut all = lock(&TURNS);
        let known = all.iter().position(|(id, kind, _)| (*id, *kind) == (runtime.id(), chore));
        let turns = known.and_then(|at| all.remove(at)).map_or_else(Arc::default, |(.., turns)| turns);
        all.truncate(MOST_ENTRIES - 1);
        all.push_front((runtime.id(), chore, Arc::clone(&turns)));
        turns
    }

    pub(super) fn count_drop(&self) {
        self.drops.fetch_add(1, Relaxed);
    }

    /// Runs a task in its turn or after its wait, unless its owner is dropped before that. Without a box, this future
    /// would have room for the task twice.
    pub(super) async fn run(self: Arc<Self>, stop: Stop, task: BoxFuture<'static, Left>) {
        let _counted = Arc::clone(&self.tasks);
        if stop.is_due() || !self.take_turn() && timeout(self.wait(), stop.wait()).await.is_ok() {
            return;
        }
        if task.await == Left::Backlog {
            *lock(&self.turn) = None;
        }
    }

    fn take_turn(&self) -> bool {
        let mut turn = lock(&self.turn);
        if turn.is_some_and(|(begun, _)| begun.elapsed() >= LONGEST_WAIT) {
            self.drops.store(0, Relaxed);
        }
        turn.take_if(|(begun, _)| begun.elapsed() >= TURN);
        let (_, created) = turn.get_or_insert_with(|| (Instant::now(), 0));
        *created += 1;
        // The live tasks lower the chance, so that they do not pile up while the store hangs.
        let is_chosen = || (random_uuid().as_fields().0 as usize).is_multiple_of(*created + self.live_tasks());
        *created == 1 || self.drops.load(Relaxed) < FREE_DROPS || is_chosen()
    }

    fn live_tasks(&self) -> usize {
        Arc::strong_count(&self.tasks) - 1
    }

    fn wait(&self) -> Duration {
        (WAIT_PER_TASK * self.live_tasks().try_into().unwrap_or(u32::MAX)).min(LONGEST_WAIT)
    }
}

// No code of the user runs under these locks.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
