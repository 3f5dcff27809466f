//! The resolved options that the engine follows, and the public types that select among them.

use std::{
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::Response;
use tokio::sync::Semaphore;

use super::mode::{Mode, Role};
use crate::{
    key::{IdempotencyKey, Scope},
    response::StoredResponse,
    store::{
        Lease, Record, RecordId, StoredStep,
        search::{UNTIL_FINISHED, unlike_markers},
        steps::{Flag, Owner, decode},
    },
};

/// The longest pause between two searches for half-done work.
pub(in crate::run) const LONGEST_SCAN_PAUSE: Duration = Duration::from_secs(60);

/// Up to here, the pause before the next try doubles with each recovery.
const LONGEST_RECOVERY_PAUSE: Duration = Duration::from_secs(60 * 60);

/// How much jitter each further record of a backlog adds.
const JITTER_PER_RECORD: Duration = Duration::from_secs(10);

/// The minimum time for which an abandoned record is kept.
const SHORTEST_UNSETTLED: Duration = Duration::from_secs(60);

/// The room for all results of a run, unless the limit for responses is higher.
const RESULTS_LIMIT: usize = 1024 * 1024;

/// The rules for runs. The setters of the layer with the same names explain most of them.
#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) lease: Duration,
    pub(crate) retention: Duration,
    pub(crate) abandoned: OnAbandoned,
    pub(crate) wait: Option<Duration>,
    pub(crate) max_waiters: Option<usize>,
    pub(crate) outage: OnOutage,
    pub(crate) store_timeout: Duration,
    pub(crate) max_runs: Option<Arc<Semaphore>>,
    pub(crate) response_limit: usize,
    pub(crate) max_steps: usize,
    pub(crate) run_timeout: Option<Duration>,
    pub(crate) mode: Mode,
    pub(crate) role: Role,
    /// Whether calls that break the shape of resumable work are refused. This differs from the mode only for a completer,
    /// which has to accept what its handler does.
    pub(crate) enforces_shape: bool,
    /// Whether a store in memory is worth a warning.
    pub(crate) expects_durable_store: bool,
    /// Whether a background task removes expired records.
    pub(crate) purges: bool,
    /// Whether a background task searches for half-done work.
    pub(crate) searches: bool,
    /// Whether that search begins even if the engine is never used.
    pub(crate) searches_unused: bool,
    /// The kinds of work that have a recovery function.
    pub(crate) recovered: Vec<Kind>,
    pub(crate) recover_after: Duration,
    pub(crate) repeat_steps_for: Duration,
    /// Whether an unfinished step that is older than that is refused. Otherwise it is repeated with a warning.
    pub(crate) refuses_old_steps: bool,
    /// The age of the record, if this is the policy of one recovery.
    pub(crate) record_age: Option<Duration>,
    /// Whether an unfinished step of an earlier attempt may be called again. Only a completer runs without that consent.
    pub(crate) repeats_steps: bool,
    /// Whether the keys are random, so no retry can find a record.
    pub(crate) is_keyless: bool,
    /// How long a half-done record is kept, if that does not follow from the other options.
    pub(crate) unsettled: Option<Duration>,
}

/// The records that one recovery function gets.
#[derive(Debug, Clone)]
pub(crate) struct Kind {
    /// A hash that their steps carry as the name of their owner.
    pub(in crate::run) name: Arc<str>,
    /// The decision from which the function continues. Without one, it gets all records that have no other function.
    pub(crate) decision: Option<Arc<str>>,
    /// Returns whether the function can read this JSON of the decision.
    pub(in crate::run) reads: fn(&str) -> bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(30),
            retention: Duration::from_secs(24 * 60 * 60),
            abandoned: OnAbandoned::Rerun,
            wait: None,
            max_waiters: None,
            outage: OnOutage::Refuse,
            store_timeout: Duration::from_secs(5),
            max_runs: None,
            max_steps: 1000,
            run_timeout: None,
            response_limit: 1024 * 1024,
            mode: Mode::Plain,
            role: Role::Handler,
            enforces_shape: false,
            expects_durable_store: false,
            purges: false,
            searches: false,
            searches_unused: false,
            recovered: Vec::new(),
            recover_after: Duration::from_secs(5 * 60),
            repeat_steps_for: Duration::from_secs(23 * 60 * 60),
            refuses_old_steps: false,
            record_age: None,
            repeats_steps: true,
            is_keyless: false,
            unsettled: None,
        }
    }
}

impl Policy {
    /// Returns the kind of work that is recovered from this decision, or else the kind that needs none.
    pub(in crate::run) fn kind(&self, decision: Option<&str>) -> Option<&Kind> {
        self.recovered.iter().find(|kind| kind.decision.as_deref() == decision)
    }

    /// Returns how many bytes the results of a run's steps may have together.
    pub(in crate::run) fn results_limit(&self) -> usize {
        self.response_limit.max(RESULTS_LIMIT)
    }

    /// Returns how long a record stays abandoned before its recovery is due. The record alone decides, so all instances
    /// agree.
    pub(in crate::run) fn recovery_pause(&self, record: &Record) -> Duration {
        if record.is_resumed() {
            return Duration::ZERO;
        }
        let doubled = self.recover_after.saturating_mul(1 << record.token.recoveries());
        doubled.min(LONGEST_RECOVERY_PAUSE).max(self.recover_after)
    }

    /// Shortens that pause by up to a quarter, so that the recoveries of a backlog of this size do not return together.
    /// It never gets longer, because `Retry-After` names its end. Key and attempt decide, so all instances agree.
    pub(in crate::run) fn jittered_pause(&self, id: &RecordId, record: &Record, backlog: usize) -> Duration {
        let (pause, others) = (self.recovery_pause(record), backlog.saturating_sub(1).try_into().unwrap_or(u32::MAX));
        let most = (pause / 4).min(pause.saturating_sub(self.recover_after)).min(JITTER_PER_RECORD * others);
        let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((id, record.attempt)) as u32;
        pause.saturating_sub(most.mul_f64(f64::from(random) / f64::from(u32::MAX)))
    }

    pub(in crate::run) fn reruns(&self) -> bool {
        matches!(self.abandoned, OnAbandoned::Rerun)
    }

    /// Returns whether a recovery has begun a step on this record that the handler may not have, such as a refund.
    pub(in crate::run) fn is_left_to_recovery(&self, steps: Option<&StoredResponse>) -> bool {
        let Some((owner, steps)) = steps.and_then(|steps| Some((Owner::of(steps)?, steps))) else { return false };
        let is_completer = self.recovered.iter().any(|kind| kind.decision.is_some() && kind.name == owner.name);
        // Version 0.1.4 marks each record in which the function of `recover_from` has begun a step.
        let has_skipped = |step: &StoredStep| step.is_in_doubt() && step.flags.has(Flag::Tolerated);
        owner.is_recovering && (!is_completer || decode(steps).is_ok_and(|steps| steps.iter().any(has_skipped)))
    }

    /// Returns whether a recovery can go on from these steps although no retry may.
    pub(super) fn is_recovered_anyway(&self, steps: Option<&StoredResponse>) -> bool {
        let Some((owner, Ok(steps))) = steps.and_then(|steps| Some((Owner::of(steps)?, decode(steps)))) else {
            return false;
        };
        let goes_on = |kind: &Kind| kind.decision.is_none() || !steps.iter().any(StoredStep::is_in_doubt);
        steps.iter().any(StoredStep::needs_recovery)
            && self.recovered.iter().any(|kind| kind.name == owner.name && goes_on(kind))
    }

    /// Returns whether this is the policy of a resumable layer, and has a rule that a run under `outer` lacks.
    pub(in crate::run) fn tightens(&self, outer: &Self) -> bool {
        let is_as_strict = outer.mode == Mode::Resumable
            && (self.reruns() || !outer.reruns())
            && outer.repeat_steps_for <= self.repeat_steps_for
            && self.is_recovered_by(outer);
        self.mode == Mode::Resumable && !outer.is_keyless && !is_as_strict
    }

    /// Returns whether the other policy has each recovery function of this one.
    pub(crate) fn is_recovered_by(&self, other: &Self) -> bool {
        self.recovered.iter().all(|own| other.recovered.iter().any(|kind| kind.name == own.name))
    }

    /// Adds the rules for steps that an inner resumable layer has. Its recovery functions take precedence.
    pub(in crate::run) fn add_rules_of(&mut self, inner: &Self) {
        (self.enforces_shape, self.refuses_old_steps) = (true, true);
        self.repeat_steps_for = self.repeat_steps_for.min(inner.repeat_steps_for);
        self.unsettled = Some(self.lease().unsettled.max(inner.lease().unsettled));
        self.recovered.splice(..0, inner.recovered.iter().cloned());
    }

    /// Returns the lease of a claim. It allows for a crash after a receipt, which changes no lease.
    pub(crate) fn lease(&self) -> Lease {
        let shortest = if self.mode.tracks_half_done() { UNTIL_FINISHED } else { Duration::ZERO };
        let unsettled = self.unsettled.unwrap_or_else(|| self.lease_without_steps().unsettled.max(shortest));
        Lease { term: self.lease, unsettled }
    }

    /// Returns the lease of a record that is known to have no steps. A record that has to be settled is kept until
    /// then.
    pub(in crate::run) fn lease_without_steps(&self) -> Lease {
        let unsettled = match self.abandoned {
            // This is at least several leases, because a run may continue while its lease cannot be renewed.
            OnAbandoned::Rerun => unlike_markers(self.retention).max(10 * self.lease).max(SHORTEST_UNSETTLED),
            OnAbandoned::Refuse | OnAbandoned::Ask(_) => Duration::MAX,
        };
        Lease { term: self.lease, unsettled }
    }
}

/// What happens to a request with a key if the store is unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum OnOutage {
    /// The request is refused with 503 before anything runs.
    #[default]
    Refuse,
    /// The handler runs without protection: there is no record and no replay, and a key may run twice. There is one
    /// exception. If the store has reported another run to this request and then fails, the request is refused.
    ///
    /// A commit needs a record. So in [resumable](crate::IdempotencyLayer::resumable) work on a SQL store, steps fail too,
    /// because a charge could not be booked.
    Proceed,
}

/// What happens to a retry whose key is abandoned, because its last run was interrupted.
///
/// A run is interrupted if its process dies, if the handler panics or the service returns an error, or if the response
/// has [`Outcome::Interrupted`](crate::Outcome::Interrupted).
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub enum OnAbandoned {
    /// The next retry runs the handler again. The handler can see this with
    /// [`Attempt::is_rerun`](crate::Attempt::is_rerun).
    #[default]
    Rerun,
    /// Retries are refused with 409 (`outcome-unknown`) until you [let the work go
    /// on](crate::IdempotencyLayer::settle_step), or [`settle`](crate::IdempotencyLayer::settle) or
    /// [`release`](crate::IdempotencyLayer::release) the key.
    Refuse,
    /// A callback decides. Create it with [`OnAbandoned::ask`].
    Ask(Ask),
}

impl OnAbandoned {
    /// Lets a callback decide, for example by asking the payment gateway about the key.
    ///
    /// While the callback runs, its request owns the record and the lease is renewed. So there is never more than one
    /// callback for a key at the same time. Each call counts as an attempt. If the callback panics, the key is
    /// abandoned again.
    ///
    /// This example is for a handler in plain mode that cannot be changed to use [steps](crate::Attempt::step). Its
    /// lookup has to be final, because a charge that is still on its way would be repeated.
    ///
    /// ```
    /// use http::{Response, StatusCode};
    /// use tower_idempotency::{OnAbandoned, Verdict};
    ///
    /// let policy = OnAbandoned::ask(|abandoned| async move {
    ///     match find_charge_at_gateway(abandoned.key().as_str()).await {
    ///         Some(charge) => {
    ///             let mut response = Response::new(charge.into());
    ///             *response.status_mut() = StatusCode::CREATED;
    ///             Verdict::Respond(response)
    ///         }
    ///         None => Verdict::Rerun,
    ///     }
    /// });
    /// # async fn find_charge_at_gateway(_: &str) -> Option<String> { None }
    /// ```
    pub fn ask<F, Fut>(callback: F) -> Self
    where
        F: Fn(Abandoned) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Verdict> + Send + 'static,
    {
        Self::Ask(Ask(Function(Arc::new(move |abandoned| Box::pin(callback(abandoned))))))
    }
}

type AskFn = dyn Fn(Abandoned) -> Pin<Box<dyn Future<Output = Verdict> + Send>> + Send + Sync;

/// The callback of [`OnAbandoned::ask`].
#[derive(Debug, Clone)]
pub struct Ask(Function<AskFn>);

impl Ask {
    pub(crate) async fn verdict(&self, abandoned: Abandoned) -> Verdict {
        (self.0.0)(abandoned).await
    }
}

/// An abandoned key, as the callback of [`OnAbandoned::ask`] sees it.
#[derive(Debug, Clone)]
pub struct Abandoned {
    pub(crate) id: RecordId,
    pub(crate) attempt: u32,
}

impl Abandoned {
    /// Returns the key that the client sent.
    #[must_use]
    pub fn key(&self) -> &IdempotencyKey {
        self.id.key()
    }

    /// Returns the scope of the key, which is empty if the layer sets no scope.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        self.id.scope()
    }

    /// Returns the attempt number of the next run, which is the number of claims so far, including this one.
    #[must_use]
    pub fn next_attempt(&self) -> u32 {
        self.attempt
    }
}

/// The decision of a callback of [`OnAbandoned::ask`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Verdict {
    /// Run the handler. Choose this if nothing happened, or if running again does no harm.
    Rerun,
    /// Refuse this retry with 409 (`outcome-unknown`), and ask again at the next one. Choose this if the outcome is not
    /// known yet.
    Refuse,
    /// Store this response for the key, and send it. Choose this if the request took effect.
    Respond(Response<Bytes>),
    #[doc(hidden)]
    #[deprecated(note = "use `Verdict::Respond`")]
    Answer(Response<Bytes>),
}

/// A function set by the user.
pub(crate) struct Function<F: ?Sized>(pub(crate) Arc<F>);

impl<F: ?Sized> Clone for Function<F> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<F: ?Sized> fmt::Debug for Function<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Function")
    }
}
