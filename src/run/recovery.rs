//! Finishes or undoes half-done work that nobody retries.
//!
//! A record is half done if it is abandoned and has a step or a receipt. A step that has only begun counts too, because it
//! may have taken effect.

mod search;

use std::{
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, select};
use http::Response;
use tokio::time::{Instant, sleep_until};
use tower::BoxError;

pub(super) use self::search::Search;
use super::{
    Attempt, Claimant, Ending, Engine, Function, Meaning, OnOutage, Ownership, Recognize, Report, Run, Work,
    claim::whole_secs, ownership::Tenure,
};
use crate::{
    fingerprint::{Digest, Fingerprint},
    observe::{self, Event},
    response::StoredResponse,
    store::{RecordId, Token},
    task::MustFinish,
};

/// Up to here, the pause before the next try doubles with each attempt.
const LONGEST_PAUSE: Duration = Duration::from_secs(60 * 60);

/// How long the function may take if runs have no time limit. Calls that hang would otherwise take all turns for good.
const TIME_LIMIT: Duration = Duration::from_secs(30 * 60);

/// How long a client that has not come back in time may still come.
const LATE_RETRIES: Duration = Duration::from_secs(7 * 24 * 60 * 60);

type Recover = dyn Fn(Attempt) -> BoxFuture<'static, Result<StoredResponse, BoxError>> + Send + Sync;

/// The user's function for half-done work.
#[derive(Debug, Clone)]
pub(crate) struct Recovery {
    /// Marks the steps of the records that the function gets.
    pub(super) owner: Arc<str>,
    function: Function<Recover>,
}

/// A half-done record whose turn for a recovery has come.
struct Due {
    engine: Weak<Engine>,
    id: RecordId,
    token: Token,
    fingerprint: Fingerprint,
    attempt: u32,
    /// How old the record was when it was found, and for how long it had been abandoned.
    age: Duration,
    since: Duration,
    found_at: Instant,
}

impl Recovery {
    pub(crate) fn new<F>(name: &str, function: impl Fn(Attempt) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<StoredResponse, BoxError>> + Send + 'static,
    {
        let owner = Digest::of(name.as_bytes()).digits(16).into();
        Self { owner, function: Function(Arc::new(move |attempt| Box::pin(function(attempt)))) }
    }
}

impl Engine {
    /// Returns whether a record has been abandoned for long enough. The record alone decides, so all instances agree.
    fn is_due(&self, attempt: u32, since: Duration) -> bool {
        let first = self.policy.recover_after;
        let pause = first.saturating_mul(2_u32.saturating_pow(attempt.saturating_sub(1)));
        since >= pause.min(LONGEST_PAUSE).max(first)
    }
}

impl Due {
    /// Takes over the record, unless another run is faster, and calls the user's function.
    async fn recover(self) {
        let Some(mut engine) = self.engine.upgrade().map(|engine| engine.for_runs_without_retries()) else { return };
        let (policy, waited) = (&mut engine.policy, self.found_at.elapsed());
        let Some(mut recovery) = policy.recovery.clone() else { return };
        (policy.is_recovering, policy.outage, policy.record_age) = (true, OnOutage::Refuse, Some(self.age + waited));
        policy.retention = policy.retention.max(LATE_RETRIES);
        policy.run_timeout.get_or_insert(TIME_LIMIT);
        let mut claimant = Claimant::new(&Arc::new(engine), self.id, self.fingerprint, MustFinish::default());
        (claimant.claim.replaces, claimant.idle_secs) = (Some(self.token), whole_secs(self.since + waited));
        // If it has no turn, it leaves the record as it is.
        if claimant.try_acquire_permit() {
            observe::request(async move {
                observe::identified(&claimant.id);
                claimant.perform(&mut recovery).await;
            })
            .await;
        }
    }
}

impl Work for Recovery {
    fn identity(&self) -> (Option<Token>, impl Recognize) {
        (None, |_, _| None)
    }

    fn encode(&self, _: &mut Response<Bytes>) -> StoredResponse {
        unreachable!("a recovery asks no callback")
    }

    async fn run_unguarded(&mut self, _: Option<Attempt>) {
        unreachable!("a recovery has no layer around it, and never runs during an outage")
    }

    async fn run(&mut self, run: &Run) -> Report {
        // The record was released or has expired since it was found, so the claim has created a new one.
        if run.ownership.attempt == 1 {
            return Report::nothing_done();
        }
        let (work, lost) = ((self.function.0)(run.attempt()), pin!(run.ownership.lease_lost()));
        match select(lost, work).await {
            // Another instance may soon call the function too.
            Either::Left(_) => Report::interrupted(),
            Either::Right((Ok(response), _)) => {
                Report { commits: true, ..Report::new(Ending::Complete(response), Meaning::Verdict) }
            }
            Either::Right((Err(error), _)) => {
                observe::emit(&Event::NotRecovered(run.id(), &*error));
                Report::interrupted()
            }
        }
    }
}

impl Ownership {
    /// Resolves when the lease has ended without a renewal.
    async fn lease_lost(&self) {
        loop {
            let end = {
                let state = self.state();
                match state.tenure {
                    Tenure::Since(since) if state.has_lease() => since + state.claim.lease.term,
                    _ => return,
                }
            };
            sleep_until(end).await;
        }
    }
}
