//! Removes expired records, once or in the background.
//!
//! A purge deletes rows instead of dropping partitions. In a table that is partitioned by time, a key would be unique
//! only within one partition.

use std::{
    future::Future,
    mem,
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    observe::{self, Event, Throttle},
    random::jittered,
    store::{Store, StoreError},
    timeout::with_timeout,
};

/// Removes expired records from a store in batches, so that the table stays small and no statement takes long.
///
/// A [`recommended`](crate::IdempotencyLayer::recommended) layer or `Once` does this by itself, unless you call
/// [`without_purge`](crate::IdempotencyLayer::without_purge).
///
/// Expired records count as absent whether or not they have been purged, so a purge only frees space. It never removes
/// a record in flight. Any number of instances can purge one store at the same time.
///
/// After each batch, a purge pauses for four times as long as the batch took, so the store has time for requests.
/// While it has a backlog, that pause halves after every ten batches, down to the time of a batch. A batch fails
/// if it takes longer than five minutes or if the store panics.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), tower_idempotency::store::StoreError> {
/// use std::time::Duration;
/// use tower_idempotency::{MemoryStore, Purge};
///
/// let store = MemoryStore::new();
/// let purge = Purge::new(store).every(Duration::from_secs(300));
///
/// // Once, until no more records are due:
/// let removed = purge.run().await?;
/// # assert_eq!(removed, 0);
///
/// // Or in the background, at night:
/// let background =
///     purge.between(Duration::from_secs(2 * 3600), Duration::from_secs(5 * 3600)).spawn();
/// // … and at shutdown:
/// background.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
#[derive(Debug, Clone)]
pub struct Purge {
    store: Arc<dyn Store>,
    batch: usize,
    every: Duration,
    window: Option<(Duration, Duration)>,
    warnings: Throttle,
}

/// How long to pause after a batch, as a multiple of the time that it took. This leaves time for requests.
const REST: u32 = 4;

/// That pause halves after so many full batches in a row, because they show a backlog, and it does so at most this often.
const BATCHES_PER_HALVING: usize = 10;
const HALVINGS: usize = 2;

/// The time limit for a batch. A working store needs a few seconds, and one that hangs must not stop the purge forever.
const LONGEST: Duration = Duration::from_secs(300);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

impl Purge {
    /// Creates a purge of this store with the default configuration.
    #[must_use]
    pub fn new(store: impl Store) -> Self {
        observe::describe();
        Self {
            store: Arc::new(store),
            batch: 1000,
            every: Duration::from_secs(60),
            window: None,
            warnings: Throttle::default(),
        }
    }

    /// Sets the maximum number of records in a batch. Default: 1,000.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[must_use]
    #[track_caller]
    pub fn batch(mut self, records: usize) -> Self {
        assert!(records > 0, "a batch needs at least one record");
        self.batch = records;
        self
    }

    /// Sets the pause of the background task after no more records were due. The pause varies by up to a quarter, so
    /// that instances do not purge at the same time. Default: 60 s.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 1 ms.
    #[must_use]
    #[track_caller]
    pub fn every(mut self, pause: Duration) -> Self {
        assert!(pause >= Duration::from_millis(1), "a purge must pause for at least 1 ms, not {pause:?}");
        self.every = pause;
        self
    }

    /// Limits the background task to a time of day, given as time since midnight UTC. If the end is before the start,
    /// it is on the next day. Outside of this window the task waits for the next start, whatever [`every`](Self::every)
    /// says. Default: any time. [`run`](Self::run) ignores this setting.
    ///
    /// # Panics
    ///
    /// Panics if one of them is a day or longer, or if they are equal.
    #[must_use]
    #[track_caller]
    pub fn between(mut self, start: Duration, end: Duration) -> Self {
        assert!(start < DAY && end < DAY && start != end, "a window from {start:?} to {end:?} is not within a day");
        self.window = Some((start, end));
        self
    }

    /// Purges until no more records are due, and returns how many were removed.
    ///
    /// # Errors
    ///
    /// Fails if the store does. Records that were already removed stay removed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the purge ends after the current batch.
    pub async fn run(&self) -> Result<usize, StoreError> {
        self.run_with(|_| ()).await
    }

    /// Purges like [`run`](Self::run), and reports after each batch how many records have been removed so far.
    ///
    /// ```
    /// # #[cfg(feature = "memory")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::{sync::Arc, time::Duration};
    /// # use tower_idempotency::{MemoryStore, Once};
    /// use tower_idempotency::Purge;
    ///
    /// # tokio::time::pause();
    /// # let store = Arc::new(MemoryStore::new());
    /// # for key in ["a", "b", "c"] {
    /// #     let _ = Once::new(store.clone()).key("jobs", key).run(async |_| std::io::Result::Ok(())).await?;
    /// # }
    /// # tokio::time::advance(Duration::from_secs(2 * 86_400)).await;
    /// // The store holds three expired records.
    /// let mut progress = Vec::new();
    /// Purge::new(store).batch(2).run_with(|removed| progress.push(removed)).await?;
    /// assert_eq!(progress, [2, 3]);
    /// # Ok(())
    /// # }
    /// # #[cfg(not(feature = "memory"))]
    /// # fn main() {}
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// Same as [`run`](Self::run).
    pub async fn run_with(&self, mut progress: impl FnMut(usize)) -> Result<usize, StoreError> {
        let mut removed = 0;
        loop {
            let (more, took) = self.step().await?;
            removed += more;
            progress(removed);
            if more < self.batch {
                return Ok(removed);
            }
            sleep(self.rest(took, removed)).await;
        }
    }

    /// Purges in the background until the current Tokio runtime ends, or until [`PurgeHandle::stop`].
    ///
    /// As with `tokio::spawn`, the purge continues if you drop the handle.
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime.
    #[expect(clippy::must_use_candidate, reason = "most applications never stop it")]
    pub fn spawn(self) -> PurgeHandle {
        let (told, status) = watch::channel(PurgeStatus::default());
        let stop = Arc::<Notify>::default();
        let task = tokio::spawn(self.go_on(told, Arc::clone(&stop)));
        PurgeHandle { status, stop, task }
    }

    /// Purges until the future is dropped.
    pub(crate) fn forever(self) -> impl Future<Output = ()> {
        self.go_on(watch::Sender::new(PurgeStatus::default()), Arc::default())
    }

    async fn step(&self) -> Result<(usize, Duration), StoreError> {
        let start = Instant::now();
        let removed = with_timeout(&self.warnings, || LONGEST, "purge", self.store.purge(self.batch)).await?;
        observe::emit(&Event::Purged(removed));
        Ok((removed, start.elapsed()))
    }

    /// Returns the pause after a full batch. So many records have been removed since the last one that was not full.
    fn rest(&self, took: Duration, backlog: usize) -> Duration {
        took * REST / (1 << HALVINGS.min(backlog / self.batch / BATCHES_PER_HALVING))
    }

    async fn go_on(self, status: watch::Sender<PurgeStatus>, stop: Arc<Notify>) {
        let mut backlog = 0_usize;
        loop {
            let pause = match self.until_window(SystemTime::now()) {
                Some(wait) => wait,
                None => {
                    let earlier = mem::take(&mut backlog);
                    let (removed, pause, last_error) = match self.step().await {
                        Ok((removed, took)) if removed == self.batch => {
                            backlog = earlier.saturating_add(removed);
                            (removed, self.rest(took, backlog), None)
                        }
                        Ok((removed, _)) => (removed, jittered(self.every), None),
                        Err(error) => (0, jittered(self.every), Some(Arc::new(error))),
                    };
                    status.send_modify(|status| {
                        *status = PurgeStatus { removed: status.removed + removed as u64, last_error };
                    });
                    pause
                }
            };
            if timeout(pause, stop.notified()).await.is_ok() {
                return;
            }
        }
    }

    /// Returns the time until the window opens, or `None` if it is open.
    fn until_window(&self, now: SystemTime) -> Option<Duration> {
        let (start, end) = self.window?;
        let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let time = Duration::from_secs(since_1970.as_secs() % DAY.as_secs());
        let is_within = if start < end { (start..end).contains(&time) } else { time >= start || time < end };
        (!is_within).then(|| if time < start { start - time } else { start + DAY - time })
    }
}

/// A purge in the background. Use it to check the status and to stop the purge. If you drop the handle, the purge
/// continues.
#[derive(Debug)]
pub struct PurgeHandle {
    status: watch::Receiver<PurgeStatus>,
    stop: Arc<Notify>,
    task: JoinHandle<()>,
}

// Its channel loses these traits if any crate enables the feature `parking_lot` of Tokio, as actix-web does.
impl std::panic::UnwindSafe for PurgeHandle {}
impl std::panic::RefUnwindSafe for PurgeHandle {}

impl PurgeHandle {
    /// Returns the status of the purge so far.
    #[must_use]
    pub fn status(&self) -> PurgeStatus {
        self.status.borrow().clone()
    }

    /// Stops the purge and returns its status. Waits for the current batch, but not for a pause.
    ///
    /// # Cancel safety
    ///
    /// The purge stops as soon as this is called. If the future is dropped, only the waiting ends.
    pub fn stop(self) -> impl Future<Output = PurgeStatus> + Send {
        self.stop.notify_one();
        async move {
            // This fails only if the runtime ended the task or a store panicked.
            let _ = self.task.await;
            self.status.borrow().clone()
        }
    }
}

/// The status of a purge in the background.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PurgeStatus {
    /// The number of removed records.
    pub removed: u64,
    /// The error of the last batch, if it failed. The purge continues after a pause.
    pub last_error: Option<Arc<StoreError>>,
}

#[cfg(all(test, feature = "memory"))]
mod tests {
    use super::*;
    use crate::{
        fingerprint::Fingerprint,
        key::{IdempotencyKey, Scope},
        store::{Claim, Lease, RecordId, Token, memory::MemoryStore},
    };

    fn hours(hours: u64) -> Duration {
        Duration::from_secs(hours * 3600)
    }

    #[test]
    fn a_window_is_a_time_of_day_in_utc_and_may_pass_midnight() {
        let waits = |purge: &Purge| {
            let at = |hour| SystemTime::UNIX_EPOCH + DAY * 20_000 + hours(hour);
            [0, 1, 2, 4, 5, 21, 22, 23].map(|hour| purge.until_window(at(hour)).map(|wait| wait.as_secs() / 3600))
        };
        let purge = Purge::new(MemoryStore::new());
        assert_eq!(waits(&purge), [None; 8]);
        let night = [Some(2), Some(1), None, None, Some(21), Some(5), Some(4), Some(3)];
        assert_eq!(waits(&purge.clone().between(hours(2), hours(5))), night);
        let midnight = [None, None, Some(20), Some(18), Some(17), Some(1), None, None];
        assert_eq!(waits(&purge.between(hours(22), hours(2))), midnight);
    }

    #[cfg(feature = "testing")]
    #[tokio::test(start_paused = true)]
    async fn the_pause_shrinks_only_while_there_is_a_backlog() {
        use crate::testing::{Fault, Faulty, Operation};

        let (store, second) = (Arc::new(Faulty::new(MemoryStore::new())), Duration::from_secs(1));
        store.fail_all(Operation::Purge, Fault::DelayBefore(2 * second));
        let expire = async |records: usize| {
            for key in 0..records {
                let lease = Lease { term: second, unsettled: Duration::ZERO };
                let id = RecordId::new(Scope::new(""), IdempotencyKey::new(&key.to_string()).unwrap());
                let _ = store.claim(&id, &Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), lease)).await;
            }
            sleep(second).await;
        };
        let until_empty = async || {
            let start = Instant::now();
            while !store.inner().is_empty() {
                sleep(second / 10).await;
            }
            start.elapsed().as_secs()
        };
        expire(40).await;
        let _purge = Purge::new(Arc::clone(&store)).batch(1).every(hours(1)).spawn();
        assert_eq!(until_empty().await, 40 * 2 + 9 * 8 + 10 * 4 + 20 * 2);
        sleep(60 * second).await;
        expire(3).await;
        while store.inner().len() == 3 {
            sleep(second / 100).await;
        }
        assert_eq!(until_empty().await, 2 * (8 + 2));
    }

    #[tokio::test]
    async fn a_purge_that_is_stopped_does_not_wait_for_its_next_turn() {
        let purge = Purge::new(MemoryStore::new()).every(DAY).spawn();
        let stopped = timeout(Duration::from_secs(60), purge.stop()).await;
        assert!(stopped.expect("it stops at once").last_error.is_none());
    }

    #[tokio::test]
    async fn a_purge_once_a_day_does_not_miss_its_window_and_needs_no_handle() {
        let store = Arc::new(MemoryStore::new());
        let short = Lease { term: Duration::from_millis(1), unsettled: Duration::ZERO };
        let claim = Claim::new(Token::random(), Fingerprint::from_bytes([7; 32]), short);
        let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
        let _ = store.claim(&id, &claim).await.unwrap();
        assert_eq!(store.len(), 1);

        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let in_a_while = |wait: u64| Duration::from_secs((since_1970 + wait) % DAY.as_secs());
        drop(Purge::new(Arc::clone(&store)).every(DAY).between(in_a_while(2), in_a_while(3600)).spawn());
        let removed = async {
            while !store.is_empty() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), removed).await.expect("it works when its time has come");
    }
}
