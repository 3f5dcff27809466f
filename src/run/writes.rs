//! The writes of a run after its claim, and what happens if the store fails or has lost the record.

use std::{future::Future, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{Engine, Run};
use crate::{
    observe::{self, Event, Outcome},
    response::StoredResponse,
    run::OnAbandoned,
    store::{Claim, Claimed, Fenced, Lease, RecordId, State, StoreError},
};

pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// How many more times to look for a failed claim, each time after the time limit for a store call.
const LATE_CLAIMS: u32 = 3;

/// How a claim ends.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The response is stored.
    Complete(StoredResponse),
    /// Nothing was executed, so the key is free.
    Release,
    /// The key may have taken effect, under this claim or an earlier one.
    Abandon,
}

impl Ending {
    /// Replaces the response by the fact that there was one.
    fn reduce(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

/// Whether a run can get its record back.
pub(super) enum Reclaimed {
    /// It has the record again.
    Ours,
    /// Another run is running.
    Taken,
    /// The key has a response, or was freed and used for another request.
    Over,
}

impl Run {
    /// Ends this run, and returns whether another run has its record. If the store fails, the write is retried in the
    /// background for as long as a record is kept, and the execution continues there.
    ///
    /// At most [`BACKLOG`](super::engine::BACKLOG) complete responses wait for the store. For further ones, and for a
    /// response that the store rejects, only the fact is stored that there was a response.
    pub(crate) async fn end(&mut self, mut ending: Ending) -> Fenced {
        let (engine, id, claim) = (&self.engine, &self.id, &self.claim);
        let has_response = matches!(ending, Ending::Complete(_));
        engine.executions.end(id, claim.token, &mut ending);
        if matches!(ending, Ending::Abandon) {
            // Boxed, because it is rare.
            Box::pin(engine.stop_renewing(id, claim.token)).await;
            Box::pin(engine.save_shared_steps(id, claim)).await;
        }
        let mut written = engine.write(id, claim, &ending).await;
        let mut is_superseded = false;
        if let (Ok(Fenced::Lost), Ending::Complete(_)) = (&written, &ending) {
            // Boxed, because it is rare.
            written = Box::pin(engine.write_again(id, claim, &ending)).await;
            if !matches!(written, Ok(Fenced::Applied)) {
                // From now on, another run may have the key, and its response takes precedence.
                is_superseded = true;
                observe::set_outcome(Outcome::Superseded);
                observe::emit(&Event::LeaseLost(id));
            }
        }
        if let (Ok(Fenced::Lost), Ending::Abandon) = (&written, &ending) {
            // If the record is gone, the next run still has to learn of this one. Boxed, because it is rare.
            let _ = Box::pin(engine.write_again(id, claim, &ending)).await;
        }
        // The run is over, so another one may have its turn.
        self.release_permit();
        let execution = self.execution.take();
        match written {
            Ok(Fenced::Lost) => Fenced::Lost,
            Ok(Fenced::Applied) => {
                observe::set_outcome(match ending {
                    Ending::Complete(_) => Outcome::Completed,
                    _ if has_response => Outcome::Abandoned,
                    _ => Outcome::Released,
                });
                Fenced::Applied
            }
            Err(error) => {
                observe::set_outcome(Outcome::Pending);
                let permit = Arc::clone(&self.engine.backlog).try_acquire_owned().ok();
                if error.is_rejected() || permit.is_none() {
                    ending.reduce();
                }
                let pending = (!is_superseded).then(observe::Level::pending);
                let (engine, id, claim) = (Arc::clone(&self.engine), self.id.clone(), self.claim.clone());
                tokio::spawn(async move {
                    // When a drain ends with this execution, the gauge must be at 0.
                    let _until_then = (pending, execution, permit);
                    sleep(FIRST_PAUSE).await;
                    if engine.retry(&id, &claim, ending, engine.policy.retention).await.is_none() {
                        observe::emit(&Event::GivenUp(&id));
                    }
                });
                if is_superseded { Fenced::Lost } else { Fenced::Applied }
            }
        }
    }

    /// Frees in the background what a failed claim may have written. Otherwise the key would be blocked for the rest of
    /// its lease, or longer if an abandoned key has to be settled. A takeover is abandoned again.
    pub(super) fn undo_failed_claim(&mut self) {
        let Some(mut execution) = self.execution.take() else { return };
        // Above the limit nothing is freed, and the leases run out.
        let Ok(permit) = Arc::clone(&self.engine.failed_claims).try_acquire_owned() else { return };
        let (engine, id, claim) = (Arc::clone(&self.engine), self.id.clone(), self.claim.clone());
        // Nothing runs for it, so another key can have its turn.
        execution.permit = None;
        // Until then, other requests in this process see the key as in flight, and not as one with an unknown outcome.
        let _ = execution.register(&engine, id.clone(), claim.clone(), None);
        tokio::spawn(async move {
            let (_permit, mut execution) = (permit, Some(execution));
            let policy = &engine.policy;
            let is_rerun = matches!(policy.abandoned, OnAbandoned::Rerun);
            let longest = if is_rerun { policy.lease } else { policy.retention.max(policy.lease) };
            for look in 0..=LATE_CLAIMS {
                let ending = if claim.replaces.is_some() { Ending::Abandon } else { Ending::Release };
                match engine.retry(&id, &claim, ending, longest).await {
                    Some(Fenced::Applied) => return,
                    None if look == 0 => return,
                    Some(Fenced::Lost) | None => {}
                }
                // The claim does not exist, or not yet, because the store may execute it after the time limit.
                drop(execution.take());
                sleep(engine.policy.store_timeout).await;
            }
        });
    }
}

/// The writes that identify a claim by its record and token.
impl Engine {
    /// Ends the lease at once, so the claim counts as abandoned. If the store fails, the lease runs out by itself.
    pub(super) async fn abandon(&self, id: &RecordId, claim: &Claim) -> Result<Fenced, StoreError> {
        let mut ending = Ending::Abandon;
        self.executions.end(id, claim.token, &mut ending);
        Box::pin(self.stop_renewing(id, claim.token)).await;
        Box::pin(self.save_shared_steps(id, claim)).await;
        match self.write(id, claim, &ending).await {
            // Boxed, because it is rare.
            Ok(Fenced::Lost) => Box::pin(self.write_again(id, claim, &ending)).await,
            written => written,
        }
    }

    pub(crate) fn write<'a>(
        &'a self,
        id: &'a RecordId,
        claim: &'a Claim,
        ending: &'a Ending,
    ) -> impl Future<Output = Result<Fenced, StoreError>> + 'a {
        let (written, operation, call) = match ending {
            Ending::Complete(response) => {
                let call = self.store.complete(id, claim.token, response, self.policy.retention);
                (Some(response), "complete", call)
            }
            Ending::Release => (None, "release", self.store.release(id, claim.token)),
            Ending::Abandon => {
                let ended = Lease { term: Duration::ZERO, ..claim.lease };
                let steps = self.final_steps(id, claim.token);
                (
                    None,
                    "renew",
                    Box::pin(async move { self.store.renew(id, claim.token, ended, steps.as_ref()).await }) as _,
                )
            }
        };
        self.with_write_timeout(written, operation, call)
    }

    /// Ends a run that has lost its record, if it can get the record back.
    async fn write_again(&self, id: &RecordId, claim: &Claim, ending: &Ending) -> Result<Fenced, StoreError> {
        let has_response = matches!(ending, Ending::Complete(_));
        if !has_response && self.could_erase_steps(id, claim) {
            return Ok(Fenced::Lost);
        }
        match self.reclaim(id, claim).await? {
            Reclaimed::Ours => {
                if !has_response {
                    self.save_shared_steps(id, claim).await;
                }
                self.write(id, claim, ending).await
            }
            // The response of that run takes precedence. But if that run ends without one, this is the only response.
            Reclaimed::Taken if has_response => Err(StoreError::unavailable("another run has the record")),
            Reclaimed::Taken | Reclaimed::Over => Ok(Fenced::Lost),
        }
    }

    /// Returns whether a late write of this run could replace the steps of another, if the record had its token again.
    fn could_erase_steps(&self, id: &RecordId, claim: &Claim) -> bool {
        self.executions.used_steps(id, claim.token).is_some_and(|steps| steps.has_unconfirmed_write())
    }

    /// Takes back a lost record, unless another run is running or has a response. The store may have lost the record,
    /// for example in a failover. Or a retry has taken it over from a run that was only slow, and then did nothing or
    /// was interrupted.
    async fn reclaim(&self, id: &RecordId, claim: &Claim) -> Result<Reclaimed, StoreError> {
        let mut claim = claim.clone();
        for _ in 0..2 {
            let record = match self.with_timeout("claim", self.store.claim(id, &claim)).await {
                Ok(Claimed::Acquired { .. }) => return Ok(Reclaimed::Ours),
                Ok(Claimed::Existing(record)) => record,
                Err(error) if error.is_unavailable() => return Err(error),
                Err(_) => return Ok(Reclaimed::Over),
            };
            match record.state {
                _ if record.token == claim.token => return Ok(Reclaimed::Ours),
                _ if record.fingerprint != claim.fingerprint => return Ok(Reclaimed::Over),
                State::Completed(_) => return Ok(Reclaimed::Over),
                State::InFlight { .. } => return Ok(Reclaimed::Taken),
                State::Abandoned { .. } if self.executions.share(id, claim.token) => {
                    claim.replaces = Some(record.token)
                }
                State::Abandoned { .. } => return Ok(Reclaimed::Over),
            }
        }
        // Other runs take over the record just as fast.
        Ok(Reclaimed::Taken)
    }

    /// Takes back the record of a run that continues, so that no other run begins beside it.
    pub(super) async fn recover(&self, id: &RecordId, claim: &Claim) -> Result<Reclaimed, StoreError> {
        let runs = || self.executions.runs(id, claim.token);
        if !runs() || self.could_erase_steps(id, claim) {
            return Ok(Reclaimed::Over);
        }
        let reclaimed = self.reclaim(id, claim).await?;
        if matches!(reclaimed, Reclaimed::Ours) && !runs() {
            // The run has ended in the meantime, so nothing else renews or ends the record that was written for it.
            let _ = self.write(id, claim, &Ending::Abandon).await?;
            return Ok(Reclaimed::Over);
        }
        Ok(reclaimed)
    }

    /// Returns a record to a run of this process, after it was claimed beside that run.
    pub(super) async fn restore_owner(&self, id: &RecordId, claimed: &Claim, attempt: u32, mut live: Claim) {
        // If something fails here, the next renewal of the run repeats it.
        if let Ok(Fenced::Applied) = self.write(id, claimed, &Ending::Abandon).await {
            // Nothing ran under this claim, whether it was for the same request or for another one. With a later
            // attempt, others ran before.
            live.replaces = (attempt == 1).then_some(claimed.token);
            let _ = self.recover(id, &live).await;
        }
    }

    /// Retries a write until the store accepts it, for at most `longest`. Returns its result, or `None` if the store
    /// never responded.
    async fn retry(&self, id: &RecordId, claim: &Claim, mut ending: Ending, longest: Duration) -> Option<Fenced> {
        let start = Instant::now();
        let mut pause = FIRST_PAUSE;
        loop {
            let permit = match ending {
                Ending::Complete(_) => None,
                // After an outage, thousands of these may be waiting. They must neither overload a recovering store nor
                // delay a response.
                Ending::Release | Ending::Abandon => self.freeing.acquire().await.ok(),
            };
            let mut written = self.write(id, claim, &ending).await;
            drop(permit);
            if let (Ok(Fenced::Lost), Ending::Complete(_)) = (&written, &ending) {
                written = self.write_again(id, claim, &ending).await;
            }
            match written {
                Ok(fenced) => return Some(fenced),
                Err(error) if error.is_rejected() => ending.reduce(),
                Err(_) => {}
            }
            if start.elapsed() >= longest {
                return None;
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }
}
