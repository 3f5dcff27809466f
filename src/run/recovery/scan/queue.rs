//! Starts each scheduled recovery when it is due, and limits how many run at once.
//!
//! A *recovery* calls one of the user's *recovery functions* to finish a crashed request. After an outage, thousands
//! can be due at once, and the payment gateway that they call may still be struggling. So the [`Queue`] has these
//! rules:
//!
//! * At most [`SLOTS`] jobs run at a time.
//! * The functions share those slots. If all calls of the refund function hang, the booking function still gets some.
//! * After a failure, jobs start one by one with a short gap, which shrinks with each success.
//!
//! ```text
//! Queue::add --> Jobs::scheduled --(due)--> FunctionJobs::due --(a slot is free)--> its own task
//! ```
//!
//! The background scan adds each [`RecoveryJob`], and gets a [`Ticket`] with which it can watch or cancel the job.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use super::targets::ScanTargets;
use crate::{
    run::recovery::job::{JobOutcome, RecoveryJob},
    store::Token,
};

/// How many recoveries of one scan run at the same time.
const SLOTS: usize = 16;

/// One slot is kept free for each function that has no running job, up to this many. Otherwise the backlog of a
/// function whose calls all hang would take every slot.
const MAX_RESERVED_SLOTS: usize = 4;

/// The time between two starts after a failure. It is short, because some keys fail for reasons of their own, and must
/// not hold up the others.
const GAP_AFTER_FAILURE_MILLIS: u32 = 50;

/// The recoveries that one scan has scheduled.
#[derive(Default)]
pub(super) struct Queue {
    jobs: Mutex<Jobs>,
    /// Wakes [`Queue::run`] when a job has been added or has ended.
    changed: Notify,
    /// The current time between two starts.
    ///
    /// It only sets the pace and guards no other data. So `Relaxed` is enough, and a lost update does no harm.
    gap_millis: AtomicU32,
}

/// The handle of a job in the [`Queue`]. Dropping it cancels the job, unless that has started.
///
/// The ticket and the job's [`Entry`] share one flag, whose reference counts carry two further signals:
///
/// | state | meaning |
/// | --- | --- |
/// | the flag is `true` | The job has started. |
/// | the entry's `Weak` cannot be upgraded | The ticket was dropped, so the job is cancelled. |
/// | the ticket's `Arc` has no `Weak` | The entry was dropped, so the job has ended. |
pub(super) struct Ticket {
    /// The ID of the record's last owner. The job can only get the record while it still has this token.
    pub(super) token: Token,
    due_at: Instant,
    /// Do not clone or downgrade this anywhere else, because that would break the signals above. It guards no other
    /// data, so `Relaxed` is enough.
    has_started: Arc<AtomicBool>,
}

/// A job, and its link to its [`Ticket`].
struct Entry {
    job: RecoveryJob,
    /// The ticket's flag, which is gone if the job has been cancelled.
    has_started: Weak<AtomicBool>,
}

#[derive(Default)]
struct Jobs {
    /// The jobs that are not due yet.
    scheduled: BTreeMap<DueTime, Entry>,
    /// The jobs that are due or running, by the name of their recovery function.
    functions: BTreeMap<Arc<str>, FunctionJobs>,
    /// How many jobs have been added so far, which gives each its [`DueTime::sequence`].
    added: u64,
}

/// The due and the running jobs of one recovery function.
#[derive(Default)]
struct FunctionJobs {
    due: BTreeMap<Priority, Entry>,
    running: usize,
    last_started_at: Option<Instant>,
    /// Whether the job that ended last has finished its work.
    is_healthy: bool,
}

/// When a job is due. The sequence number keeps jobs with the same time apart.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DueTime {
    at: Instant,
    sequence: u64,
}

/// The order of a function's due jobs. The fields are compared in order, and the lowest value goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    /// Records with fewer earlier recoveries go first, so that those whose recovery always fails or hangs starve no
    /// other.
    earlier_recoveries: u8,
    due_time: DueTime,
}

/// How the slots are used at one moment.
struct SlotUsage {
    free: usize,
    /// How many of the free slots are kept for functions without a running job.
    reserved: usize,
    /// The number of running jobs of each *contender*, which is a function that has due jobs.
    running_of_contenders: Vec<usize>,
}

impl Queue {
    /// Schedules a job. The caller has to keep the ticket, because dropping it cancels the job.
    pub(super) fn add(&self, job: RecoveryJob, due_at: Instant) -> Ticket {
        let ticket = Ticket { token: job.token, due_at, has_started: Arc::default() };
        let entry = Entry { job, has_started: Arc::downgrade(&ticket.has_started) };

        self.lock().schedule(entry, due_at);
        self.changed.notify_one();
        ticket
    }

    /// Starts the jobs as they become due. This never returns.
    pub(super) async fn run(self: &Arc<Self>, targets: &ScanTargets) {
        loop {
            let entry = self.wait_for_next(targets).await;
            tokio::spawn(Arc::clone(self).run_job(entry));

            let gap_millis = self.gap_millis.load(Relaxed);
            if gap_millis > 0 {
                sleep(Duration::from_millis(gap_millis.into())).await;
            }
        }
    }

    /// Waits until a job is due and has a slot. That job counts as running from then on.
    async fn wait_for_next(&self, targets: &ScanTargets) -> Entry {
        loop {
            let function_count = targets.function_count();
            let next_due_at = {
                let mut jobs = self.lock();
                if let Some(entry) = jobs.start_next(function_count) {
                    return entry;
                }
                jobs.next_due_at()
            };

            // A change since the lock was released is not lost, because `notify_one` stores a permit.
            if let Some(due_at) = next_due_at {
                let _ = timeout_at(due_at, self.changed.notified()).await;
            } else {
                self.changed.notified().await;
            }
        }
    }

    /// Runs a job, adapts the pace to its outcome, and frees its slot.
    async fn run_job(self: Arc<Self>, entry: Entry) {
        let function_name = Arc::clone(&entry.job.function_name);

        // The job gets another task, so that a panic counts as an ordinary failure.
        let outcome = tokio::spawn(entry.job.run()).await;
        match outcome {
            Ok(JobOutcome::Finished) => self.shorten_gap(),
            Ok(JobOutcome::Failed) | Err(_) => self.gap_millis.store(GAP_AFTER_FAILURE_MILLIS, Relaxed),
            Ok(JobOutcome::NotStarted) => {}
        }

        // This tells the ticket that its job has ended.
        drop(entry.has_started);
        if let Some(function) = self.lock().functions.get_mut(&function_name) {
            function.running -= 1;
            function.is_healthy = matches!(outcome, Ok(JobOutcome::Finished));
        }
        self.changed.notify_one();
    }

    /// Shortens the gap by a sixteenth. The result is rounded down, so the gap reaches zero.
    fn shorten_gap(&self) {
        let gap_millis = self.gap_millis.load(Relaxed);
        self.gap_millis.store(gap_millis * 15 / 16, Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Jobs> {
        // No code of the user runs under the lock, so a panic cannot leave the jobs inconsistent.
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Jobs {
    fn schedule(&mut self, entry: Entry, due_at: Instant) {
        self.added += 1;
        self.scheduled.insert(DueTime { at: due_at, sequence: self.added }, entry);
    }

    /// Returns when the first of the scheduled jobs becomes due.
    fn next_due_at(&self) -> Option<Instant> {
        self.scheduled.keys().next().map(|due_time| due_time.at)
    }

    /// Takes the job that may start now, and counts it as running. The scan has `function_count` recovery functions.
    fn start_next(&mut self, function_count: usize) -> Option<Entry> {
        let now = Instant::now();
        self.collect_due_jobs(now);

        loop {
            let function = self.choose_function(function_count)?;
            let (_, entry) = function.due.pop_first()?;
            let Some(has_started) = entry.has_started.upgrade() else {
                // The job has been cancelled.
                continue;
            };

            has_started.store(true, Relaxed);
            function.running += 1;
            function.last_started_at = Some(now);
            return Some(entry);
        }
    }

    /// Moves the jobs that have become due from the schedule to their functions.
    fn collect_due_jobs(&mut self, now: Instant) {
        while let Some(first) = self.scheduled.first_entry()
            && first.key().at <= now
        {
            let (due_time, entry) = first.remove_entry();
            let priority = Priority { earlier_recoveries: entry.job.token.recoveries(), due_time };
            let function = self.functions.entry(Arc::clone(&entry.job.function_name)).or_default();
            function.due.insert(priority, entry);
        }
    }

    /// Returns the function whose job starts next, or `None` if no due job can get a slot.
    ///
    /// Among those that can, the order is:
    ///
    /// 1. Healthy functions first. One that always fails at once has no running jobs, and would otherwise get every
    ///    start.
    /// 2. Then the function with the fewest running jobs.
    /// 3. Then the one that has waited longest since its last start.
    fn choose_function(&mut self, function_count: usize) -> Option<&mut FunctionJobs> {
        let slots = self.slot_usage(function_count);
        self.functions
            .values_mut()
            .filter(|function| function.has_due_jobs() && slots.has_slot_for(function))
            .min_by_key(|function| (!function.is_healthy, function.running, function.last_started_at))
    }

    fn slot_usage(&self, function_count: usize) -> SlotUsage {
        let running: usize = self.functions.values().map(|function| function.running).sum();
        let busy_functions = self.functions.values().filter(|function| function.running > 0).count();
        let idle_functions = function_count.saturating_sub(busy_functions);
        let contenders = self.functions.values().filter(|function| function.has_due_jobs());

        SlotUsage {
            free: SLOTS - running,
            reserved: idle_functions.min(MAX_RESERVED_SLOTS),
            running_of_contenders: contenders.map(|function| function.running).collect(),
        }
    }
}

impl FunctionJobs {
    fn has_due_jobs(&self) -> bool {
        !self.due.is_empty()
    }
}

impl SlotUsage {
    /// Returns whether this function may start another job.
    ///
    /// A function without a running job may take any free slot. Any other has to leave the reserved slots free, and
    /// also enough slots for each contender to catch up with it. For example, if A runs 8 jobs, and B runs 3 and has
    /// more that are due, then A has to leave 5 slots for B.
    fn has_slot_for(&self, function: &FunctionJobs) -> bool {
        if function.running == 0 {
            return self.free > 0;
        }
        let needed_by_contenders: usize =
            self.running_of_contenders.iter().map(|running| function.running.saturating_sub(*running)).sum();
        self.free > self.reserved + needed_by_contenders
    }
}

impl Ticket {
    /// Returns whether the job has ended, which the queue shows by dropping its weak reference to the flag.
    pub(super) fn has_ended(&self) -> bool {
        Arc::weak_count(&self.has_started) == 0
    }

    /// Returns whether the job has been due for this long without starting.
    pub(super) fn is_late_by(&self, delay: Duration) -> bool {
        !self.has_started.load(Relaxed) && self.due_at.elapsed() >= delay
    }
}
