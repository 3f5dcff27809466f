//! Limits how often short-lived owners, such as a `Once` for each job, start their background tasks.
//!
//! A purge or a [recovery scan](../../ARCHITECTURE.md#glossary) calls the store as soon as it starts, which would cost
//! more than the job. So `Background` spawns these tasks through [`Turns::run`]. That divides time into windows of five
//! seconds, called *turns*. Once many owners have been dropped, only a few new tasks in each turn start at once. The
//! others are delayed, and usually end with their owner before they have called the store.
//!
//! A store has no identity, so all stores of a runtime share the turns. Jobs may visit the stores in a fixed order, so
//! starting only the first tasks of a turn could starve a store. Instead, the nth task starts with a chance of about
//! one in n. Ten thousand jobs then start about ten tasks.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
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

/// How many owners have to be dropped before any task is delayed.
const DROPS_BEFORE_LIMIT: usize = 16;

const TURN_LENGTH: Duration = Duration::from_secs(5);

/// How much each live task adds to the delay of a new one. At most four delayed tasks then start in a second, however
/// many jobs run concurrently, and fewer if the store is too slow to let the earlier ones end.
const DELAY_PER_TASK: Duration = Duration::from_millis(250);

/// The longest delay of a task, which equals the usual interval between a task's calls.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The count of dropped owners is reset if no turn has begun for this long.
const FORGET_DROPS_AFTER: Duration = MAX_DELAY;

/// The capacity of [`REGISTRY`]. Nothing announces the end of a runtime, so the least recently used entry is evicted.
const MAX_ENTRIES: usize = 128;

/// The rate limits of this process, with the most recently used one first.
///
/// Each runtime has its own, because runtimes in tests have their own clocks, and must not delay each other.
static REGISTRY: Mutex<VecDeque<Entry>> = Mutex::new(VecDeque::new());

struct Entry {
    runtime: runtime::Id,
    kind: TaskKind,
    turns: Arc<Turns>,
}

/// The kind of a background task. Each kind has its own rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskKind {
    Purge,
    Scan,
}

/// What a task leaves undone when it ends because its owner was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leftover {
    Nothing,
    /// The purge has stopped while expired records were left.
    Backlog,
}

/// The rate limit for starting one kind of task on one runtime.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// How many owners have been dropped recently.
    drops: AtomicUsize,
    /// Counts the live tasks, each of which holds a clone until it has ended.
    tasks: Arc<()>,
    /// When the current turn began, and how many tasks have been created in it. If this is `None`, the next task begins
    /// a new turn.
    turn: Mutex<Option<(Instant, usize)>>,
}

impl Turns {
    /// Returns the rate limit for this runtime and kind of task, and creates it if there is none.
    pub(super) fn shared(runtime: &Handle, kind: TaskKind) -> Arc<Self> {
        let runtime = runtime.id();
        let mut registry = lock(&REGISTRY);

        let position = registry.iter().position(|entry| entry.runtime == runtime && entry.kind == kind);
        let turns = match position.and_then(|position| registry.remove(position)) {
            Some(entry) => entry.turns,
            None => Arc::default(),
        };

        registry.truncate(MAX_ENTRIES - 1);
        registry.push_front(Entry { runtime, kind, turns: Arc::clone(&turns) });
        turns
    }

    /// Runs a task at once or after a delay, unless its owner is dropped before it starts.
    ///
    /// The task is boxed, because this future would otherwise have room for it twice.
    pub(super) async fn run(self: Arc<Self>, stop: Stop, task: BoxFuture<'static, Leftover>) {
        let _live_task = Arc::clone(&self.tasks);
        if stop.is_requested() {
            return;
        }

        if !self.admit() {
            let is_owner_gone = timeout(self.delay(), stop.wait()).await.is_ok();
            if is_owner_gone {
                return;
            }
        }

        // Jobs may add records faster than a few batches in each turn remove them. So a backlog ends the turn, which
        // lets the next task start at once.
        if task.await == Leftover::Backlog {
            *lock(&self.turn) = None;
        }
    }

    /// Counts a new task in the current turn, and returns whether that task may start without a delay.
    fn admit(&self) -> bool {
        let mut turn = lock(&self.turn);
        if let Some((began_at, _)) = *turn {
            let age = began_at.elapsed();
            if age >= FORGET_DROPS_AFTER {
                self.drops.store(0, Ordering::Relaxed);
            }
            if age >= TURN_LENGTH {
                *turn = None;
            }
        }

        let (_, tasks_in_turn) = turn.get_or_insert_with(|| (Instant::now(), 0));
        *tasks_in_turn += 1;

        let is_first_in_turn = *tasks_in_turn == 1;
        if is_first_in_turn || self.drops.load(Ordering::Relaxed) < DROPS_BEFORE_LIMIT {
            return true;
        }
        // The live tasks lower the chance, so that they do not pile up while the store hangs.
        one_in(*tasks_in_turn + self.live_tasks())
    }

    /// Returns how long a task waits if it may not start at once.
    fn delay(&self) -> Duration {
        let live_tasks = u32::try_from(self.live_tasks()).unwrap_or(u32::MAX);
        (DELAY_PER_TASK * live_tasks).min(MAX_DELAY)
    }

    /// Returns how many tasks are running or delayed.
    fn live_tasks(&self) -> usize {
        // One reference is the field itself.
        Arc::strong_count(&self.tasks) - 1
    }

    /// Notes that the owner of a task has been dropped. Many drops show that owners are short-lived.
    pub(super) fn count_dropped_owner(&self) {
        self.drops.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns `true` with a probability of one in `n`.
fn one_in(n: usize) -> bool {
    // The first 32 bits of a random UUID contain no version or variant.
    let (random, ..) = random_uuid().as_fields();
    (random as usize).is_multiple_of(n)
}

/// Locks a mutex and ignores poisoning, because no code of the user runs under this module's locks.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
