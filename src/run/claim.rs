//! The start of a run: its claim, and what the result of that claim means.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    Reply, Run, Start,
    executions::Registered,
    leases,
    policy::{OnAbandoned, OnOutage, Policy},
    waiters::Place,
};
use crate::{
    fingerprint::Fingerprint,
    observe::{self, Outcome},
    reject::Rejection,
    store::{Claim, Claimed, Record, State, StoreError, Token},
};

/// How often a run tries to take over a record while others are faster, before it is refused with 503.
const TAKEOVERS: u32 = 64;

/// The longest wait for a lease that the user has not asked for.
const LONGEST_LEASE_WAIT: Duration = Duration::from_secs(60);

/// Gets the stored fingerprint and the run's own after a mismatch. If the record is for the same work all the same, returns
/// the fingerprint that the run continues with. The keys of its steps depend on that.
type Recognize<'a> = dyn Fn(Fingerprint, Fingerprint) -> Option<Fingerprint> + Sync + 'a;

/// The other run that has the record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Contender {
    /// An owner whose work is running. Claim again after it has ended.
    Owner(Token),
    /// An interrupted run. The next claim may take over its record.
    Abandoned(Token),
    /// Another run took over our claim before we knew that it had succeeded. The next claim shows which run it is.
    Successor,
}

impl Run {
    /// Claims the record, and waits for its owner if the configuration says so. `outer` is the claim of a layer around
    /// this one for the same request, if there is one.
    pub(crate) async fn start(&mut self, outer: Option<Token>, recognize: &Recognize<'_>) -> Start {
        self.engine.keep_purging();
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
                    if deadline <= Instant::now() || !place.enter(&self.engine) {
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
        match (self.engine.policy.wait(), contender) {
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
        observe::claimed(&self.id, self.attempt);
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
                observe::ran(&self.id, 0, Outcome::Unprotected);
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
}

/// Returns how the run starts, or which other run has the record. The fingerprint is compared before the state, so a
/// mismatch is a mismatch in every state. Uses no clock and no store.
pub(super) fn decide(claimed: Claimed, own: &Claim, policy: &Policy) -> Result<Start, Contender> {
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
