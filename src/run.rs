//! The protocol. One [`Run`] carries a piece of guarded work from its claim to its end.
//!
//! ```text
//! start ── claim ──► ours ───────► the work ──► complete             retries get the stored response
//!            │                              ├─► end_without_effect   the key is as before
//!            │                              └─► abandon              the next run has a higher attempt number
//!            └─────► another's ──► replay, wait, refuse, or take over an abandoned record
//! ```
//!
//! Nothing in this file or its folder knows a request, a front end or a database. Responses are only values that it stores.

mod abandoned;
mod attempt;
mod engine;
mod executions;
mod leases;
mod policy;
mod result;
mod status;
mod steps;
mod supervision;
mod transaction;
mod waiters;
mod writes;

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

pub use self::{
    abandoned::Settled,
    attempt::{Attempt, NoTransaction},
    policy::{Abandoned, Ask, OnAbandoned, OnOutage, Verdict},
    status::KeyStatus,
    steps::{Receipt, StepError},
};
pub(crate) use self::{
    engine::{Engine, with_timeout},
    executions::{Execution, Executions},
    policy::Function,
    result::Encoded,
    writes::Ending,
};
use self::{executions::Registered, policy::Policy, supervision::Supervision, waiters::Place};
use crate::{
    fingerprint::Fingerprint,
    observe::{self, Event, Outcome},
    reject::Rejection,
    response::StoredResponse,
    store::{Claim, Claimed, Fenced, Record, RecordId, State, StoreError, StoreTransaction, Token},
    task::MustFinish,
};

/// How often a run tries to take over a record while others are faster, before it is refused with 503.
const TAKEOVERS: u32 = 64;

/// The longest wait for a lease that the user has not asked for.
const LONGEST_LEASE_WAIT: Duration = Duration::from_secs(60);

/// One piece of guarded work.
///
/// The run owns the record from a successful claim until one of the methods that end it.
pub(crate) struct Run {
    pub(crate) engine: Arc<Engine>,
    pub(crate) id: RecordId,
    /// Contains the random token of this run, which every later write carries.
    pub(crate) claim: Claim,
    /// 1 for the first run of a key, and one more after each interrupted run.
    pub(crate) attempt: u32,
    /// The whole seconds that were left of the lease of another run, when a claim last met one.
    pub(crate) owner_lease_secs: u32,
    /// Exists from just before a claim is sent until the last write. A drain waits for it.
    execution: Option<Execution>,
    /// The writes of the work in the database, until they are committed or rolled back.
    // Boxed twice, so it takes only one word in the future of a layer without transactions. See `guard`.
    transaction: Option<Box<Box<dyn StoreTransaction>>>,
    /// Whether this run has to continue after its client has disconnected. See [`RunToEndFuture`](crate::RunToEndFuture).
    must_finish: MustFinish,
    supervision: Option<Box<Supervision>>,
    /// Whether to wait for the lease of another process, which may have died, if the policy sets no wait.
    pub(crate) waits_for_lease: bool,
}

/// Gets the stored fingerprint and the run's own after a mismatch. If the record is for the same work all the same, returns
/// the fingerprint that the run continues with. The keys of its steps depend on that.
type Recognize<'a> = dyn Fn(Fingerprint, Fingerprint) -> Option<Fingerprint> + Sync + 'a;

/// How a run starts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// The record is ours. Do the work, then end the run.
    Run { attempt: u32 },
    /// The store is unavailable. Do the work without protection.
    Unprotected,
    /// A layer around this one has claimed the record for the same request. Do the work, and leave the record to that
    /// layer.
    Nested,
    /// Do nothing, and send this reply.
    Reply(Reply),
}

/// The reply to a caller without a run of its own.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Stored(StoredResponse),
    Refused(Rejection),
}

/// The other run that has the record.
#[derive(Debug, PartialEq, Eq)]
enum Contender {
    /// An owner whose work is running. Claim again after it has ended.
    Owner(Token),
    /// An interrupted run. The next claim may take over its record.
    Abandoned(Token),
    /// Another run took over our claim before we knew that it had succeeded. The next claim shows which run it is.
    Successor,
}

impl Run {
    /// Prepares a run. The fingerprint distinguishes its work from other work with the same key.
    pub(crate) fn new(engine: &Arc<Engine>, id: RecordId, fingerprint: Fingerprint, must_finish: MustFinish) -> Self {
        let claim = Claim::new(Token::random(), fingerprint, engine.policy.lease());
        let engine = Arc::clone(engine);
        Self {
            engine,
            id,
            claim,
            attempt: 0,
            owner_lease_secs: 0,
            execution: None,
            transaction: None,
            must_finish,
            supervision: None,
            waits_for_lease: false,
        }
    }

    // ---- the start ----

    /// Claims the record, and waits for its owner if the configuration says so. `outer` is the claim of a layer around
    /// this one for the same request, if there is one.
    pub(crate) async fn start(&mut self, outer: Option<Token>, recognize: &Recognize<'_>) -> Start {
        let mut deadline = None;
        let (mut takeovers, mut place) = (0, Place::default());
        while takeovers < TAKEOVERS {
            let contender = match self.claim(outer, recognize).await {
                // The store has reported another run, so do not run unprotected beside it.
                Ok(Start::Unprotected) if deadline.is_some() => break,
                Ok(start) => {
                    place.leave(&start);
                    return self.started(start).await;
                }
                Err(contender) => contender,
            };
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + self.longest_wait(&contender));
            takeovers += u32::from(!matches!(contender, Contender::Owner(_)));
            match contender {
                // If this run is refused, it leaves the record to the earlier run, which may only be slow.
                Contender::Abandoned(_) if !self.try_acquire_permit() => return self.refused(Rejection::TooManyRuns),
                Contender::Abandoned(token) => self.claim.replaces = Some(token),
                Contender::Successor => {}
                Contender::Owner(token) => {
                    self.execution = None;
                    self.must_finish.set(false);
                    if deadline <= Instant::now() {
                        return self.refused(Rejection::InFlight);
                    }
                    // Boxed, because most runs do not have to wait.
                    if let Some(response) = Box::pin(self.wait(&mut place, token, deadline)).await {
                        return Start::Reply(Reply::Stored(response));
                    }
                }
            }
        }
        self.refused(Rejection::StoreUnavailable)
    }

    fn longest_wait(&self, contender: &Contender) -> Duration {
        match (self.engine.policy.wait, contender) {
            (Some(wait), _) => wait,
            (None, Contender::Owner(owner))
                if self.waits_for_lease && !self.engine.executions.runs(&self.id, *owner) =>
            {
                self.owner_lease().min(LONGEST_LEASE_WAIT)
            }
            (None, _) => Duration::ZERO,
        }
    }

    /// Returns a time after which the lease that the last claim met has ended, unless it is renewed.
    pub(crate) fn owner_lease(&self) -> Duration {
        Duration::from_secs(u64::from(self.owner_lease_secs) + 1)
    }

    /// Sends one claim, the atomic step that makes one run the owner. Nothing is read before it.
    async fn claim(&mut self, outer: Option<Token>, recognize: &Recognize<'_>) -> Result<Start, Contender> {
        self.execution();
        // From here on the record may be ours. So if the client disconnects, the run has to continue and find out.
        self.must_finish.set(true);
        let sent = Instant::now();
        let claimed = match self.engine.with_timeout("claim", self.engine.store.claim(&self.id, &self.claim)).await {
            Ok(Claimed::Existing(record)) if Some(record.token) == outer => {
                self.must_finish.set(false);
                observe::set_outcome(Outcome::Nested);
                return Ok(Start::Nested);
            }
            Ok(Claimed::Existing(mut record)) if record.fingerprint != self.claim.fingerprint => {
                if let Some(agreed) = recognize(record.fingerprint, self.claim.fingerprint) {
                    (record.fingerprint, self.claim.fingerprint) = (agreed, agreed);
                }
                self.with_local_owner(Claimed::Existing(record))
            }
            Ok(claimed) => self.with_local_owner(claimed),
            Err(error) => return Ok(self.outage(&error)),
        };
        match decide(claimed, &self.claim, &self.engine.policy)? {
            Start::Run { attempt } => {
                self.attempt = attempt;
                self.hold(sent).await
            }
            start => Ok(start),
        }
    }

    /// Treats an abandoned record as in flight if this process is still running the key. Then only a renewal failed, or
    /// a retry that ran nothing took over the record. Notes how much of the owner's lease is left.
    fn with_local_owner(&mut self, mut claimed: Claimed) -> Claimed {
        if let Claimed::Existing(record) = &mut claimed
            && matches!(record.state, State::Abandoned { .. })
            && record.token != self.claim.token
            && let Some(token) = self.engine.executions.local_owner(&self.id, record.token)
        {
            record.token = token;
            record.state = State::InFlight { lease_left: self.engine.policy.lease };
        }
        if let Claimed::Existing(Record { state: State::InFlight { lease_left }, .. }) = &claimed {
            self.owner_lease_secs = lease_left.as_secs().try_into().unwrap_or(u32::MAX);
        }
        claimed
    }

    /// Starts to renew the lease after a successful claim.
    async fn hold(&mut self, sent: Instant) -> Result<Start, Contender> {
        let part = self.claim.lease.term / leases::RENEWALS_PER_LEASE;
        let mut since = sent;
        if sent.elapsed() >= part {
            // The lease may have ended in the meantime. Boxed, because it is rare.
            match Box::pin(self.engine.confirm(&self.id, self.claim.token)).await {
                Ok(Some(confirmed)) => since = confirmed,
                Ok(None) => return Err(Contender::Successor),
                Err(error) => return Ok(self.outage(&error)),
            }
        }
        // The record that this claim took over is its own now. If it loses the record, it has to find the new owner
        // again.
        self.claim.replaces = None;
        let execution = self.execution.as_mut().expect("it exists since before the claim");
        match execution.register(&self.engine, self.id.clone(), self.claim.clone(), Some(since)) {
            Registered::Added => {}
            // Boxed, because it is rare.
            Registered::NeedsRenewer(task) => Box::pin(leases::start(&self.engine, task)).await,
            Registered::AlreadyRunning(live) => {
                // The store lost the record of that run, or the record expired while this process was paused. Boxed,
                // because it is rare.
                let owner = live.token;
                Box::pin(self.engine.restore_owner(&self.id, &self.claim, self.attempt, live)).await;
                return Err(Contender::Owner(owner));
            }
        }
        observe::claimed(self.attempt);
        Ok(Start::Run { attempt: self.attempt })
    }

    /// Handles a failed claim. If the claim was written all the same, its record is freed in the background.
    fn outage(&mut self, error: &StoreError) -> Start {
        self.supervision().cause = Some(error.clone());
        if error.is_unavailable() {
            self.undo_failed_claim();
        }
        let rejection = match self.engine.policy.outage {
            _ if error.is_damaged() => Rejection::RecordDamaged,
            OnOutage::Proceed => {
                // A drain waits for this run too.
                self.execution();
                observe::set_outcome(Outcome::Unprotected);
                return Start::Unprotected;
            }
            OnOutage::Refuse if error.is_full() => Rejection::StoreFull,
            OnOutage::Refuse => Rejection::StoreUnavailable,
        };
        Start::Reply(Reply::Refused(rejection))
    }

    /// Takes one of the turns if the number of runs is limited and there is work to do.
    async fn started(&mut self, start: Start) -> Start {
        match start {
            Start::Run { .. } | Start::Unprotected if self.try_acquire_permit() => return start,
            Start::Run { .. } => {
                // Boxed, because it is rare.
                let _ = Box::pin(self.end_without_effect()).await;
            }
            Start::Unprotected => {}
            Start::Nested | Start::Reply(_) => {
                self.execution = None;
                return start;
            }
        }
        self.refused(Rejection::TooManyRuns)
    }

    fn refused(&mut self, rejection: Rejection) -> Start {
        self.execution = None;
        Start::Reply(Reply::Refused(rejection))
    }

    /// Takes one of the turns for runs. Returns `false` if there is none left.
    fn try_acquire_permit(&mut self) -> bool {
        let Some(permits) = &self.engine.policy.max_runs else { return true };
        let permits = Arc::clone(permits);
        let permit = &mut self.execution().permit;
        if permit.is_none() {
            *permit = permits.try_acquire_owned().ok();
        }
        permit.is_some()
    }

    fn execution(&mut self) -> &mut Execution {
        self.execution.get_or_insert_with(|| self.engine.executions.enter(self.claim.token))
    }

    /// Checks that the record is still ours after a pause in which its lease may have ended. If it is not, returns the
    /// reply to the caller.
    pub(crate) async fn confirm(&mut self) -> Option<Reply> {
        match self.engine.confirm(&self.id, self.claim.token).await {
            Ok(Some(_)) => None,
            Ok(None) => {
                // If no other run has the key, the next one has to learn of the earlier runs.
                self.abandon().await;
                let superseding = self.superseding().await;
                Some(superseding.unwrap_or(Reply::Refused(Rejection::InFlight)))
            }
            Err(_) => {
                let _ = self.end_without_effect().await;
                Some(Reply::Refused(Rejection::StoreUnavailable))
            }
        }
    }

    // ---- the end ----

    /// Stores the response of the work. From now on, retries get it.
    ///
    /// # Errors
    ///
    /// If another run has taken over the key, returns the reply that the caller gets instead, because a key has only
    /// one response.
    pub(crate) async fn complete(&mut self, response: StoredResponse) -> Result<(), Reply> {
        match self.end(Ending::Complete(response)).await {
            // Boxed, because it is rare.
            Fenced::Lost => Box::pin(self.superseding()).await.map_or(Ok(()), Err),
            Fenced::Applied => Ok(()),
        }
    }

    /// Ends a run without an effect: nothing was done, or everything is rolled back.
    pub(crate) async fn end_without_effect(&mut self) -> Fenced {
        self.roll_back().await;
        // This run did nothing, but an earlier one may have done something, and the next one has to learn of it.
        self.end(if self.attempt > 1 { Ending::Abandon } else { Ending::Release }).await
    }

    /// Ends an interrupted run. Its lease ends at once, and the next run has a higher attempt number.
    pub(crate) async fn abandon(&mut self) {
        self.roll_back().await;
        observe::set_outcome(Outcome::Abandoned);
        if let Ok(Fenced::Lost) = self.engine.abandon(&self.id, &self.claim).await {
            observe::emit(&Event::LeaseLost(&self.id));
        }
        self.execution = None;
    }

    /// Returns a run that owns the record and continues separately.
    pub(crate) fn detach(&mut self) -> Self {
        self.execution();
        Self {
            engine: Arc::clone(&self.engine),
            id: self.id.clone(),
            claim: self.claim.clone(),
            attempt: self.attempt,
            owner_lease_secs: 0,
            execution: self.execution.take(),
            transaction: None,
            must_finish: self.must_finish.clone(),
            supervision: self.supervision.take(),
            waits_for_lease: false,
        }
    }

    /// Gives the turn of this run to another one, because this run only waits from now on.
    pub(crate) fn release_permit(&mut self) {
        self.execution().permit = None;
    }

    /// Returns the reply for a key that another run has taken over, if there is such a run.
    async fn superseding(&self) -> Option<Reply> {
        let rejection = match self.look_up().await {
            Ok(record) => return self.reply_of(record?),
            Err(error) if error.is_damaged() => Rejection::RecordDamaged,
            // A retry gets the response.
            Err(_) => Rejection::InFlight,
        };
        observe::set_outcome(Outcome::Superseded);
        Some(Reply::Refused(rejection))
    }

    /// Returns the reply that this record means for the caller, or `None` if the record belongs to another request.
    fn reply_of(&self, record: Record) -> Option<Reply> {
        let reply = match decide(Claimed::Existing(record), &self.claim, &self.engine.policy) {
            Ok(Start::Reply(reply)) if reply != Reply::Refused(Rejection::Mismatch) => reply,
            Ok(_) => return None,
            Err(_) => Reply::Refused(Rejection::InFlight),
        };
        observe::set_outcome(Outcome::Superseded);
        Some(reply)
    }

    async fn look_up(&self) -> Result<Option<Record>, StoreError> {
        self.engine.with_timeout("lookup", self.engine.store.lookup(&self.id)).await
    }
}

// ---- what the result of a claim means ----

/// Returns how the run starts, or which other run has the record. The fingerprint is compared before the state, so a
/// mismatch is a mismatch in every state. Uses no clock and no store.
fn decide(claimed: Claimed, own: &Claim, policy: &Policy) -> Result<Start, Contender> {
    let Record { token, fingerprint, attempt, state, .. } = match claimed {
        Claimed::Acquired { attempt } => return Ok(Start::Run { attempt }),
        Claimed::Existing(record) => record,
    };
    let is_own = token == own.token;
    let rejection = match state {
        _ if fingerprint != own.fingerprint => Rejection::Mismatch,
        // The claim succeeded, but its reply was lost.
        State::InFlight { .. } if is_own => return Ok(Start::Run { attempt }),
        State::InFlight { .. } => return Err(Contender::Owner(token)),
        State::Abandoned { .. } if !is_own && matches!(policy.abandoned, OnAbandoned::Refuse) => {
            Rejection::OutcomeUnknown
        }
        State::Abandoned { .. } => return Err(Contender::Abandoned(token)),
        // The wrapper that decrypts it is missing.
        State::Completed(response) if response.is_sealed() => Rejection::RecordDamaged,
        State::Completed(response) if response.is_replayable() => return Ok(Start::Reply(Reply::Stored(response))),
        State::Completed(response) => Rejection::NotReplayable { status: response.status() },
    };
    Ok(Start::Reply(Reply::Refused(rejection)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The records of other runs are tested over HTTP.
    #[test]
    fn a_claim_whose_response_got_lost_is_recognized_by_its_token() {
        for abandoned in [OnAbandoned::Rerun, OnAbandoned::Refuse] {
            let policy = Policy { abandoned, ..Policy::default() };
            let own = Claim::new(Token::random(), Fingerprint::from_bytes([1; 32]), policy.lease());
            let decided = |state| {
                let record = Record::new(own.token, own.fingerprint, 3, state);
                decide(Claimed::Existing(record), &own, &policy)
            };
            let in_flight = State::InFlight { lease_left: Duration::from_secs(9) };
            assert_eq!(decided(in_flight), Ok(Start::Run { attempt: 3 }));
            assert_eq!(decided(State::Abandoned { since: Duration::ZERO }), Err(Contender::Abandoned(own.token)));
        }
    }
}
