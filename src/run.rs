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
mod claim;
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

use std::sync::Arc;

pub use self::{
    abandoned::Settled,
    attempt::{Attempt, NoTransaction},
    policy::{Abandoned, Ask, OnAbandoned, OnOutage, Verdict},
    status::KeyStatus,
    steps::{Receipt, StepError},
};
use self::{claim::decide, policy::Policy, supervision::Supervision};
pub(crate) use self::{
    engine::{Engine, with_timeout},
    executions::{Execution, Executions},
    policy::Function,
    result::Encoded,
    supervision::Progress,
    writes::Ending,
};
use crate::{
    fingerprint::Fingerprint,
    observe::{self, Event, Outcome},
    reject::Rejection,
    response::StoredResponse,
    store::{Claim, Claimed, Fenced, Record, RecordId, StoreError, StoreTransaction, Token},
    task::MustFinish,
};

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
