//! The background task that finds half-done records, reports them and starts their recovery.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout},
};

use crate::{
    observe::{self, Event, HalfDone, HalfDoneGauges},
    run::Engine,
    store::{
        Cursor, Filter, Record, RecordId, State, StoreError, Summary,
        steps::{Owner, decode},
    },
    task::Background,
    timeout::with_timeout,
};

/// The number of records that one call of the store reads, and the time limit for that.
const PAGE: usize = 1000;
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// After a page, the search rests so many times as long as the page took, up to a limit.
const REST: u32 = 50;
const LONGEST_REST: Duration = Duration::from_secs(5);

/// The longest pause between two searches.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// How many recoveries of one search run at the same time.
const RECOVERIES: usize = 16;

/// How often the warning is repeated while no more records come.
const REMINDER: Duration = Duration::from_secs(60 * 60);

/// One search for a layer and all that were made from it. It ends when this is dropped.
#[derive(Debug, Default)]
pub(in crate::run) struct Search {
    engines: Arc<Engines>,
    task: Background,
}

/// The engines that share a search. Each can have options and a function of its own.
#[derive(Debug, Default)]
struct Engines {
    list: Mutex<Vec<Weak<Engine>>>,
    /// Ends the pause of the search, which may have passed over the records of that owner.
    has_new_owner: Notify,
}

/// The state of the task.
struct Searcher {
    engines: Arc<Engines>,
    turns: Arc<Semaphore>,
    /// Whether all turns were taken for so long that this search no longer waits for one.
    is_stuck: bool,
    found: HalfDone,
    /// The records among them that no retry and no recovery has finished in time.
    overdue: u64,
}

impl Search {
    pub(in crate::run) fn add(&self, engine: &Arc<Engine>) {
        let is_new = engine.policy.recovery.as_ref().is_some_and(|own| self.engines.owning(&own.owner).is_none());
        let mut engines = self.engines.lock();
        engines.retain(|other| other.strong_count() > 0);
        engines.push(Arc::downgrade(engine));
        if is_new {
            self.engines.has_new_owner.notify_waiters();
        }
    }

    pub(in crate::run) fn keep_running(&self) {
        self.task.keep_running(|| {
            let (engines, turns) = (Arc::clone(&self.engines), Arc::new(Semaphore::new(RECOVERIES)));
            Searcher { engines, turns, is_stuck: false, found: HalfDone::default(), overdue: 0 }.go_on()
        });
    }
}

impl Engines {
    // No code of the user runs under the lock.
    fn lock(&self) -> MutexGuard<'_, Vec<Weak<Engine>>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn all(&self) -> Vec<Arc<Engine>> {
        self.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the engine whose function gets the records with this mark. Among several, the one that keeps responses
    /// longest is safe for all. Otherwise a changed clone has the final options.
    fn owning(&self, owner: &str) -> Option<Arc<Engine>> {
        let owns = |engine: &Arc<Engine>| engine.policy.recovery.as_ref().is_some_and(|own| *own.owner == *owner);
        self.all().into_iter().filter(owns).max_by_key(|engine| (engine.policy.retention, engine.revision))
    }

    fn pause(&self) -> Duration {
        self.all().iter().map(|engine| engine.policy.recover_after).fold(LONGEST_PAUSE, Duration::min)
    }
}

impl Searcher {
    async fn go_on(mut self) {
        let (gauges, mut warned) = (HalfDoneGauges::new(), None::<(u64, Instant)>);
        let engines = Arc::clone(&self.engines);
        loop {
            let has_new_owner = engines.has_new_owner.notified();
            // A failed call of the store is logged, and the gauges keep their values.
            if self.search().await.is_ok() {
                gauges.set(self.found);
                if self.overdue == 0 {
                    warned = None;
                } else if warned.is_none_or(|(overdue, at)| self.overdue > overdue || at.elapsed() >= REMINDER) {
                    warned = Some((self.overdue, Instant::now()));
                    observe::emit(&Event::HalfDoneOverdue(HalfDone { records: self.overdue, ..self.found }));
                }
            }
            let _ = timeout(engines.pause(), has_new_owner).await;
        }
    }

    async fn search(&mut self) -> Result<(), StoreError> {
        (self.is_stuck, self.found, self.overdue) = (false, HalfDone::default(), 0);
        let mut after = None;
        loop {
            let start = Instant::now();
            after = self.page(after.as_ref()).await?;
            if after.is_none() {
                return Ok(());
            }
            sleep((start.elapsed() * REST).min(LONGEST_REST)).await;
        }
    }

    /// Returns the position of the next page.
    async fn page(&mut self, after: Option<&Cursor>) -> Result<Option<Cursor>, StoreError> {
        let gone = || StoreError::unavailable("the layer is being changed or dropped");
        let engine = self.engines.all().pop().ok_or_else(gone)?;
        let (list, filter) = (engine.store.as_inspect().ok_or_else(gone)?, Filter::new().abandoned());
        let page = with_timeout(|| PAGE_TIMEOUT, "list", list.list(&filter, after, PAGE)).await?;
        for summary in &page.records {
            match self.examine(&engine, summary).await {
                Ok(()) => {}
                Err(error) if error.is_unavailable() => return Err(error),
                // It may have steps.
                Err(_) => self.count(summary, engine.policy.recover_after),
            }
        }
        Ok(page.next)
    }

    async fn examine(&mut self, engine: &Arc<Engine>, summary: &Summary) -> Result<(), StoreError> {
        let scope = summary.scope.clone().ok_or_else(|| StoreError::damaged("only a digest of its scope is stored"))?;
        let id = RecordId::new(scope, summary.key.clone());
        let Some(record @ Record { state: State::Abandoned { since }, .. }) = engine.look_up(&id).await? else {
            return Ok(());
        };
        if engine.executions.local_owner(&id, record.token).is_some() {
            return Ok(());
        }
        let mut lists = Vec::from_iter(record.steps.clone());
        if engine.keeps_receipts().await? {
            let receipts = engine.with_timeout("lookup", engine.store.receipts(&id, record.token)).await?;
            lists.extend(receipts.into_iter().flatten());
        }
        if lists.iter().map(decode).collect::<Result<Vec<_>, _>>()?.iter().all(Vec::is_empty) {
            return Ok(());
        }
        let Some(owner) = lists.iter().find_map(Owner::of).and_then(|owner| self.engines.owning(&owner.name)) else {
            self.count(summary, engine.policy.recover_after);
            return Ok(());
        };
        // A first recovery is no reason for a warning, unless it is late.
        let is_started = owner.is_due(record.attempt, since) && self.start(&owner, id, record).await;
        let is_first = is_started && summary.attempt == 1;
        self.count(summary, if is_first { Duration::MAX } else { owner.policy.recover_after });
        Ok(())
    }

    /// Starts a recovery in a task of its own, so that neither its panic nor its end concerns the search.
    async fn start(&mut self, engine: &Arc<Engine>, id: RecordId, record: Record) -> bool {
        let longest = if self.is_stuck { Duration::ZERO } else { self.engines.pause() };
        let Ok(Ok(turn)) = timeout(longest, Arc::clone(&self.turns).acquire_owned()).await else {
            self.is_stuck = true;
            return false;
        };
        let recovery = Arc::clone(engine).recover(id, record);
        tokio::spawn(async move {
            recovery.await;
            drop(turn);
        });
        true
    }

    fn count(&mut self, summary: &Summary, overdue_after: Duration) {
        let age = summary.known_age().unwrap_or_default();
        self.found = HalfDone { records: self.found.records + 1, oldest: self.found.oldest.max(age) };
        self.overdue += u64::from(age >= overdue_after);
    }
}
