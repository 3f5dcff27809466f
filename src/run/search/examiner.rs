//! Reads an abandoned record, decides whether it is half done and overdue, and starts its recovery.

use std::{cmp::Reverse, collections::HashSet, future::pending, mem, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{
    engines::Engines,
    findings::{Examined, Finding},
    walk::PAGE,
};
use crate::{
    response::StoredResponse,
    run::{
        recovery::{Due, LATE_RETRIES, Searched},
        runs::Runs,
    },
    store::{
        Lease, Record, RecordId, State, StoreError, StoredStep,
        search::UNTIL_FINISHED,
        steps::{Mark, Owner, decode},
    },
};

/// How many recoveries of one search run at the same time.
const RECOVERIES: usize = 16;

/// Retries that keep failing never leave the function a turn. So the warning waits at most this much longer for one.
const LONGEST_DELAY: Duration = Duration::from_secs(60 * 60);

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) struct Examiner {
    engines: Arc<Engines>,
    turns: Arc<Semaphore>,
    /// The records for which there was no turn. While there are any, the search waits for no turn until its next round.
    waiting: Vec<Due>,
    is_stuck: bool,
}

/// What the runs of a record may have done.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    Nothing,
    /// They have committed transactions with receipts, and called nothing in a step.
    Receipts,
    FinishedCalls,
    UnfinishedCall,
}

impl Examiner {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self { engines, turns: Arc::new(Semaphore::new(RECOVERIES)), waiting: Vec::new(), is_stuck: false }
    }

    /// Precedes a look at all findings, which lets those wait again that still have to.
    pub(super) fn begin_round(&mut self) {
        self.is_stuck = !mem::take(&mut self.waiting).is_empty();
    }

    /// Updates a finding. Fails only if the store is unavailable, and then leaves it as it was.
    pub(super) async fn examine(&mut self, engine: &Runs, finding: &mut Finding) -> Result<(), StoreError> {
        finding.state = match self.read(engine, finding).await {
            Ok(state) => state,
            Err(error) if error.is_unavailable() => return Err(error),
            Err(_) => Examined::Unreadable { is_overdue: finding.age() >= engine.policy.recover_after },
        };
        Ok(())
    }

    async fn read(&mut self, engine: &Runs, finding: &mut Finding) -> Result<Examined, StoreError> {
        let scope = finding.summary.scope.clone();
        let scope = scope.ok_or_else(|| StoreError::damaged("only a digest of its scope is stored"))?;
        let id = RecordId::new(scope, finding.summary.key.clone());
        let (record, since) = match engine.current_record(&id).await? {
            Some(record @ Record { state: State::Abandoned { since }, .. }) => (record, since),
            Some(Record { state: State::InFlight { .. }, .. }) => return Ok(Examined::Open),
            Some(Record { state: State::Completed(_), .. }) | None => return Ok(Examined::Settled),
        };
        let Some(receipts) = engine.receipts(&id, record.token).await? else { return Ok(Examined::Open) };
        let work = Work::of(&record, &receipts)?;
        // A later attempt has changed the expiry.
        let expires_in = (record.attempt == finding.summary.attempt)
            .then(|| finding.summary.expires_in.saturating_sub(finding.listed_at.elapsed()));
        if work == Work::Nothing {
            // Its claim could not know that the run would crash before its first step.
            let is_kept_in_vain = expires_in.is_some_and(|left| (UNTIL_FINISHED / 2..=UNTIL_FINISHED).contains(&left));
            if is_kept_in_vain && since >= engine.policy.retention.max(LATE_RETRIES) {
                let _ = engine.release(&id).await;
            }
            return Ok(Examined::Settled);
        }
        // Version 0.1.3 keeps a half-done record only for seven days.
        if expires_in.is_some_and(|left| left < DAY && since + left > LATE_RETRIES - DAY) {
            let lease = Lease { term: Duration::ZERO, unsettled: UNTIL_FINISHED };
            let _ = engine.with_timeout("renew", engine.store.renew(&id, record.token, lease, None)).await?;
            finding.summary.expires_in = UNTIL_FINISHED;
        }
        let owner = record.steps.iter().chain(&receipts).find_map(Owner::of);
        let is_overdue = match owner {
            None => finding.age() >= engine.policy.recover_after,
            Some(owner) => self.is_overdue(engine, finding, &owner, (id, &record, since, work)).await,
        };
        Ok(Examined::HalfDone { is_overdue, has_only_receipts: work == Work::Receipts })
    }

    /// Starts the recovery of a record if that is due. Returns whether its function has had its turn.
    async fn is_overdue(&mut self, engine: &Runs, finding: &mut Finding, owner: &Owner, found: Found<'_>) -> bool {
        let (mark, owner, (_, record, since, _)) = (&owner.name, self.engines.owning(&owner.name), &found);
        let recover_after = owner.as_ref().map_or(engine, |owner| &owner.runs).policy.recover_after;
        finding.has_had_turn |= record.token.recoveries() > 0;
        let has_missed_turn = match owner {
            Some(owner) => {
                *since >= owner.runs.policy.recovery_pause(record.token)
                    && !self.recover((&owner, mark), finding, found).await
            }
            // The function may belong to a layer with another search, which needs time to come to the record.
            None => *since >= recover_after.saturating_add(2 * self.engines.pause()),
        };
        finding.has_had_turn |= has_missed_turn;
        finding.has_had_turn || finding.found_at.elapsed() >= recover_after.saturating_add(LONGEST_DELAY)
    }

    /// Starts a recovery. Returns whether that is in time.
    async fn recover(&mut self, owner: (&Arc<Searched>, &Arc<str>), finding: &mut Finding, found: Found<'_>) -> bool {
        let ((owner, mark), (id, record, since, work)) = (owner, found);
        let Record { token, fingerprint, .. } = *record;
        let earlier = finding.recovery.as_ref().filter(|(replaced, _)| *replaced == token);
        if earlier.is_some_and(|(_, task)| !task.is_finished()) {
            return true;
        }
        // An earlier one could not take the record over, for example because of `max_runs`.
        let is_first = earlier.is_none();
        let (owner, age, found_at) = (Arc::downgrade(owner), finding.age().max(since), Instant::now());
        let (mark, has_unfinished_step) = (Arc::clone(mark), work == Work::UnfinishedCall);
        let task =
            self.start(Due { owner, mark, has_unfinished_step, id, token, fingerprint, age, since, found_at }).await;
        finding.recovery = task.map(|task| (token, task));
        is_first && finding.recovery.is_some()
    }

    /// Starts a recovery, or lets it wait if no turn becomes free in time.
    async fn start(&mut self, due: Due) -> Option<JoinHandle<()>> {
        let longest = if self.is_stuck { Duration::ZERO } else { self.engines.pause() };
        if let Ok(Ok(turn)) = timeout(longest, Arc::clone(&self.turns).acquire_owned()).await {
            return Some(spawn(due, turn));
        }
        self.is_stuck = true;
        // The records with the fewest recoveries go first, so those whose recovery always hangs keep no other from its turn.
        let rank = |due: &Due| Reverse(due.token.recoveries());
        let place = self.waiting.partition_point(|other| rank(other) < rank(&due));
        self.waiting.insert(place, due);
        self.waiting.drain(..self.waiting.len().saturating_sub(PAGE));
        None
    }

    /// Gives each turn that becomes free to a record that waits. Never returns.
    pub(super) async fn start_waiting(&mut self) {
        while !self.waiting.is_empty()
            && let Ok(turn) = Arc::clone(&self.turns).acquire_owned().await
        {
            self.waiting.pop().into_iter().zip([turn]).for_each(|(due, turn)| drop(spawn(due, turn)));
        }
        pending().await
    }
}

impl Work {
    fn of(record: &Record, receipts: &[StoredResponse]) -> Result<Self, StoreError> {
        let listed = record.decode_steps()?;
        let in_receipts = receipts.iter().map(decode).collect::<Result<Vec<_>, _>>()?.concat();
        let effects = Vec::from_iter(listed.iter().chain(&in_receipts).filter(|step| step.may_have_taken_effect()));
        // Version 0.1.3 does not mark its receipts in a list of steps.
        let committed: HashSet<_> = in_receipts.iter().filter(|it| it.is_finished()).map(StoredStep::name).collect();
        let is_receipt = |step: &&StoredStep| step.marks.has(Mark::Receipt) || committed.contains(step.name());
        // A receipt names steps without their results.
        let finished: HashSet<_> = effects.iter().filter(|it| it.is_finished()).map(|it| it.name()).collect();
        Ok(match &effects[..] {
            [] => Self::Nothing,
            effects if effects.iter().all(is_receipt) => Self::Receipts,
            effects if effects.iter().all(|step| finished.contains(step.name())) => Self::FinishedCalls,
            _ => Self::UnfinishedCall,
        })
    }
}

/// An abandoned record, the time since its lease ended, and what its runs may have done.
type Found<'a> = (RecordId, &'a Record, Duration, Work);

/// Runs a recovery in a task of its own, so that neither its panic nor its end concerns the search.
fn spawn(due: Due, turn: OwnedSemaphorePermit) -> JoinHandle<()> {
    tokio::spawn(async move {
        due.recover().await;
        drop(turn);
    })
}
