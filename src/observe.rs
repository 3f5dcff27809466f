//! Metrics, spans and log events. Without the features `metrics` and `tracing`, there are only log events.
//!
//! Instrumentation never changes what a request does. If a subscriber or an exporter panics, only that observation is
//! lost.

mod cause;
pub(crate) mod code;
mod context;
mod half_done;
mod log;
mod messages;
mod senders;
mod throttle;
#[cfg(feature = "tracing")]
mod tracing;

/// The metrics for version 0.24 of the crate `metrics`.
#[cfg(feature = "metrics-0_24")]
#[path = "observe"]
mod metrics_0_24 {
    use metrics_0_24 as facade;

    #[allow(clippy::duplicate_mod, reason = "once for each version")]
    #[path = "metrics.rs"]
    mod metrics;

    pub(super) use metrics::{describe, emit};
}

/// The metrics for version 0.25 of the crate `metrics`.
#[cfg(feature = "metrics")]
#[path = "observe"]
mod metrics_0_25 {
    use ::metrics as facade;

    #[allow(clippy::duplicate_mod, reason = "once for each version")]
    #[path = "metrics.rs"]
    mod metrics;

    pub(super) use metrics::{describe, emit};
}

#[cfg(any(feature = "metrics", feature = "tracing"))]
mod request;

use std::{
    error::Error,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
    time::{Duration, Instant},
};

pub(crate) use context::{Route, left_unresolved, responded};
pub(crate) use half_done::{HalfDone, HalfDoneGauges};
#[cfg(any(feature = "metrics", feature = "tracing"))]
pub(crate) use request::{identified, request, set_outcome};
pub(crate) use senders::Sent;
pub(crate) use throttle::Throttle;
#[cfg(not(any(feature = "metrics", feature = "tracing")))]
pub(crate) use unobserved::{identified, request, set_outcome};

use crate::store::{RecordId, StoreError};

/// The outcome of a guarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(any(feature = "metrics", feature = "tracing")), expect(dead_code, reason = "unused without them"))]
pub(crate) enum Outcome {
    /// Nothing ran and no response was sent, because the client disconnected or a user's function panicked.
    Cancelled,
    /// The runtime shut down while the handler was running.
    Interrupted,
    /// The handler ran, and its response is stored.
    Completed,
    /// The handler ran, but its response could not be stored yet.
    Pending,
    /// The response is being streamed, and the run ends when the stream does.
    Streaming,
    /// The handler did nothing, and the key is released.
    Released,
    /// The run was interrupted, for example by an error or a panic, and its record is abandoned.
    Abandoned,
    /// The handler ran, but another run had taken over the key.
    Superseded,
    /// The handler ran without a record, because the store was down and the layer fails open.
    Unprotected,
    /// An outer layer guards the request.
    Nested,
    /// The key source found no key, so the request passed through.
    Keyless,
    /// The stored response was sent.
    Replayed,
    /// The request was rejected. The text is the name of the rejection.
    Refused(&'static str),
}

impl Outcome {
    /// The names of all outcomes that are not rejections.
    #[cfg(feature = "metrics")]
    const NAMES: &str = "completed replayed cancelled interrupted pending streaming released abandoned superseded unprotected nested \
         keyless";

    /// Returns whether this outcome is logged as a warning.
    fn is_alarming(self) -> bool {
        self.alarm().is_some()
    }

    /// Returns the rest of the warning that begins with "a guarded request ended", if this outcome is logged as one.
    fn alarm(self) -> Option<&'static str> {
        Some(match self {
            Self::Abandoned => {
                "without a final response, because its handler failed, panicked or returned a retryable error. The key \
                 is kept for a retry or a recovery, so act only if this keeps happening or an error is logged for the \
                 key"
            }
            Self::Interrupted => {
                "together with the runtime, which shut down while the handler was running. A retry or a recovery can \
                 take over the key once its lease expires; to avoid this, await `drain` at shutdown"
            }
            Self::Pending => {
                "before the store had saved its outcome. This process keeps retrying the write, so do not restart it \
                 until the store is back, or a retry may run the handler again"
            }
            Self::Superseded => {
                "although it had lost its key to another run, so both may have had side effects. Check this key, and \
                 whether the `lease` is too short"
            }
            Self::Unprotected => {
                "without a record, because the store was down and the layer fails open (`OnOutage::Proceed`). Check \
                 this key, because a retry would run the handler again"
            }
            _ => return None,
        })
    }

    /// Returns the name. For a rejection, it is the name of the problem type.
    fn name(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Interrupted => "interrupted",
            Self::Completed => "completed",
            Self::Pending => "pending",
            Self::Streaming => "streaming",
            Self::Released => "released",
            Self::Abandoned => "abandoned",
            Self::Superseded => "superseded",
            Self::Unprotected => "unprotected",
            Self::Nested => "nested",
            Self::Keyless => "keyless",
            Self::Replayed => "replayed",
            Self::Refused(reason) => reason,
        }
    }
}

/// An event to log or count, inside or outside of a request.
///
/// Each variant is named after its logged code, so that a search leads from a log line to its source. A variant with
/// several codes lists them in camel case.
#[derive(Debug)]
#[allow(dead_code, reason = "each feature reads some of it")]
pub(crate) enum Event<'a> {
    /// A request has claimed a record after an interrupted run. The number is the attempt.
    KeyTakenOver(&'a RecordId, u32),
    /// A guarded request has ended with an outcome that is logged as a warning. `attempt` is 0 if it had no record.
    ///
    /// The outcome selects the code: `RunAbandoned`, `RunStoppedByShutdown`, `RunSuperseded`, `RunUnprotected` or
    /// `WritePending`.
    EndedBadly { outcome: Outcome, key_hash: Option<&'a String>, attempt: u32 },
    /// A store cannot log in to its database. The text says why.
    StoreUnreachable(&'a str),
    /// A run of this process ended after another run had taken over its record.
    LeaseLost(&'a RecordId),
    /// A slow renewal was cancelled, so that another can be sent before the lease expires.
    RenewalTooSlow(&'a RecordId),
    /// The store failed for too long, so the outcome of a run was never stored.
    WriteGivenUp(&'a RecordId),
    /// The result of some work is too large, or cannot be serialized as JSON.
    ResultNotStored(&'a RecordId),
    /// A step was rejected, for example because it does not match an earlier attempt. The texts are its name and the
    /// reason.
    StepRejected(&'a RecordId, &'a str, &'a str),
    /// The receipt with this name was committed, although its closure returned an error.
    CommitDespiteError(&'a RecordId, &'a str),
    /// The transaction with this name has a receipt for an `Err`, outside of resumable work.
    BusinessErrorCommitted(&'a RecordId, &'a str),
    /// A response was stored by an attempt that omitted this step, which an earlier attempt had finished.
    StepLeftOut(&'a RecordId, &'a str),
    /// A response was stored, although the step with this name is unresolved.
    StoredOverUnresolvedStep(&'a RecordId, &'a str),
    /// A new step starts before its attempt has replayed the step with this name, or although that step has failed.
    StepOvertaken(&'a RecordId, &'a str),
    /// A response was not stored, because its attempt has not replayed the step with this name.
    StepNotReplayed(&'a RecordId, &'a str),
    /// A response was not stored, because the step with this name has failed.
    StepFailed(&'a RecordId, &'a str),
    /// The step with this name starts without a decision that `recover_from` can read.
    DecisionMissing(&'a RecordId, &'a str),
    /// A recovery would repeat the unresolved step with this name, which `on_abandoned` forbids.
    StepRepeatBlocked(&'a RecordId, &'a str),
    /// A nested `Once` key has no record, but may have run for this work and then expired.
    NestedKeysExpired(&'a RecordId),
    /// `release` has released work that had nested runs, whose copies remain.
    NestedWorkReleased(&'a RecordId),
    /// An operator has settled a step with a result of the wrong type. The texts name the step and the expected type.
    SettledWithWrongType(&'a RecordId, &'a str, &'static str),
    /// An operator's result for this step has replaced a finding that their lookup may not have shown.
    FindingReplaced(&'a RecordId, &'a str),
    /// `release` has erased the finished steps with these names.
    StepsErased(&'a RecordId, &'a str),
    /// An inner layer's options are ignored, because an outer layer owns the request's record. The text lists them.
    InnerOptionsIgnored(&'a str),
    /// The unresolved step with this name is not repeated, because the gateway may have forgotten its key.
    StepTooOld(&'a RecordId, &'a str),
    /// The unresolved step with this name is repeated, although the gateway may have forgotten its key.
    OldStepRepeated(&'a RecordId, &'a str),
    /// A step, or a nested run if there is no name, is saved inside an open transaction, in which it may have written.
    StepInTransaction(&'a RecordId, Option<&'a str>),
    /// A later attempt skips a step that was saved inside a transaction that then rolled back.
    StepRolledBack(&'a RecordId, &'a str),
    /// An error with `Outcome::Done` is stored without its writes, because a statement has failed.
    WritesRolledBack(&'a RecordId),
    /// A call of `begin` has timed out waiting for the guard of an earlier call.
    TransactionHeld(&'a RecordId),
    /// A run has lasted unusually long.
    RunSlow(&'a RecordId),
    /// A transaction was used where its rollback would not undo what depends on it.
    TransactionMisused(&'a RecordId),
    /// A purge removed this many records.
    RecordsPurged(usize),
    /// A recovery scan has counted the partially completed records. These are the maxima over all scans in the process.
    HalfDoneCounted(HalfDone),
    /// No retry and no recovery has finished these records in time.
    StepsOverdue(HalfDone),
    /// Like `StepsOverdue`, for records that have commits but no steps.
    CommitsOverdue(HalfDone),
    /// A recovery has stored its response. The number is the attempt.
    RecoverySucceeded(&'a RecordId, u32),
    /// No recovery can finish this key.
    KeyStuck { id: &'a RecordId, reason: &'static str, step: Option<&'a str> },
    /// `Refuse` or `ask` has blocked a retry.
    RetryBlocked(&'a RecordId),
    /// A recovery has failed with this error.
    RecoveryFailed(&'a RecordId, &'a (dyn Error + Send + Sync)),
    /// Partially completed work cannot be found, because the store does not list its records.
    StoreCannotList,
    /// A request carries credentials, but the layer has no scope.
    ScopeMissing,
    /// A built-in fingerprint covers the password field of a request with this method.
    PasswordInFingerprint(&'a str),
    /// A preset has replaced the scope function of the layer.
    ScopeReplaced,
    /// The list for `never_replay` lacks `Set-Cookie`.
    CookiesReplayed,
    /// A recommended layer has stored a success without its `Set-Cookie`.
    CookieNotReplayed,
    /// A webhook got a non-retryable rejection. The texts are the rejection's name and detail.
    WebhookRejected(&'static str, &'a str),
    /// A request may be lost or run twice, because of how it was sent.
    Sent(Sent<'a>),
    /// A verified webhook has no ID.
    WebhookWithoutId,
    /// Webhooks arrive on several paths with one scope.
    WebhookScopeShared,
    /// An error response was stored for a key with finished steps.
    ErrorStoredOverSteps(&'a RecordId),
    /// A 401 or 403 was stored.
    AuthErrorStored(&'a RecordId),
    /// A recommended layer has a store that loses its keys at a restart.
    StoreInMemory,
    /// A request without a key has passed a recommended layer.
    KeyMissing,
    /// A recommended layer has rejected a duplicate that could not wait any longer.
    DuplicateRejected(&'a RecordId),
    /// A recommended layer has stored only the status of a response.
    OnlyStatusStored(&'a RecordId),
    /// A recommended layer has stored a 5xx or 408.
    ServerErrorStored(&'a RecordId),
    /// A fingerprint that compares bytes has rejected a request.
    KeyReused,
    /// A request has claimed its record. The number is the attempt.
    Claimed(u32),
    /// A guarded request has ended.
    Ended(Outcome),
    /// A store call ended. If it failed, `failure` is the kind of failure.
    ///
    /// Only a failure is logged, as `StoreCallStopped` if it is routine, and otherwise as `StoreCallFailed`.
    Called {
        operation: &'static str,
        took: Option<Duration>,
        failure: Option<&'static str>,
        error: Option<&'a StoreError>,
    },
    /// Something that a gauge counts began.
    Entered(Gauged),
    /// Something that a gauge counts ended.
    Left(Gauged),
}

/// Something that a gauge counts while it lasts.
#[derive(Debug, Clone, Copy)]
#[allow(dead_code, reason = "unused without them")]
pub(crate) enum Gauged {
    /// A guarded request between its claim and its last write.
    ActiveRequest,
    /// The outcome of a run that could not be stored yet.
    PendingWrite,
}

/// Adds one to a gauge until it is dropped.
#[derive(Debug)]
pub(crate) struct Level(Option<Gauged>);

impl Level {
    pub(crate) fn active() -> Self {
        Self::enter(Gauged::ActiveRequest)
    }

    pub(crate) fn pending() -> Self {
        Self::enter(Gauged::PendingWrite)
    }

    fn enter(what: Gauged) -> Self {
        count(&Event::Entered(what));
        Self(Some(what))
    }

    pub(crate) fn leave(&mut self) {
        if let Some(what) = self.0.take() {
            count(&Event::Left(what));
        }
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A store call that has not ended yet.
#[derive(Debug)]
pub(crate) struct ObservedCall<'a> {
    warnings: &'a Throttle,
    /// `None` once it has ended.
    operation: Option<&'static str>,
    /// Without the features, nothing reads the clock.
    start: [Instant; IS_TIMED as usize],
}

const IS_TIMED: bool = cfg!(any(feature = "metrics", feature = "tracing"));

impl<'a> ObservedCall<'a> {
    pub(crate) fn start(warnings: &'a Throttle, operation: &'static str) -> Self {
        Self { warnings, operation: Some(operation), start: std::array::from_fn(|_| Instant::now()) }
    }

    pub(crate) fn end(&mut self, error: Option<&StoreError>) {
        self.emit(error.map(StoreError::name), error);
    }

    pub(crate) fn fail(&mut self, failure: &'static str) {
        self.emit(Some(failure), None);
    }

    fn emit(&mut self, failure: Option<&'static str>, error: Option<&StoreError>) {
        if let Some(operation) = self.operation.take().filter(|_| IS_TIMED || failure.is_some()) {
            self.warnings.emit(&Event::Called {
                operation,
                took: self.start.first().map(Instant::elapsed),
                failure,
                error,
            });
        }
    }
}

impl Drop for ObservedCall<'_> {
    fn drop(&mut self) {
        self.fail(if thread::panicking() { "panic" } else { "cancelled" });
    }
}

/// Reports an event. A warning that requests or failures can repeat has to go through a [`Throttle`] instead.
pub(crate) fn emit(event: &Event<'_>) {
    emit_to(None, event);
}

/// Reports a per-request event that only the metrics show.
#[inline]
fn count(event: &Event<'_>) {
    if cfg!(feature = "metrics") {
        emit(event);
    }
}

fn emit_to(throttle: Option<&Throttle>, event: &Event<'_>) {
    catch_panic(|| {
        #[cfg(feature = "metrics")]
        metrics_0_25::emit(event);
        #[cfg(feature = "metrics-0_24")]
        metrics_0_24::emit(event);
        log::emit(throttle, event);
    });
}

/// Returns whether a subscriber is listening for warnings.
pub(crate) fn is_heard() -> bool {
    catch_panic(log::is_heard).unwrap_or_default()
}

/// Reports that a request has claimed its record. If the request ended now, it would count as interrupted.
pub(crate) fn claimed(warnings: &Throttle, id: &RecordId, attempt: u32) {
    set_outcome(Outcome::Interrupted);
    count(&Event::Claimed(attempt));
    #[cfg(feature = "tracing")]
    request::began(warnings, attempt);
    if attempt > 1 {
        warnings.emit(&Event::KeyTakenOver(id, attempt));
    }
}

/// Sets the outcome of a request that has run. Without the feature `tracing`, no span logs it later, so it is logged
/// now.
pub(crate) fn ran(warnings: &Throttle, id: &RecordId, attempt: u32, outcome: Outcome) {
    set_outcome(outcome);
    #[cfg(feature = "tracing")]
    if outcome == Outcome::Unprotected {
        request::began(warnings, attempt);
    }
    if !cfg!(feature = "tracing") && outcome.is_alarming() {
        warnings.emit(&Event::EndedBadly { outcome, key_hash: Some(&id.key_hash()), attempt });
    }
}

/// Describes the metrics to the installed exporter.
pub(crate) fn describe() {
    catch_panic(|| {
        #[cfg(feature = "metrics")]
        metrics_0_25::describe();
        #[cfg(feature = "metrics-0_24")]
        metrics_0_24::describe();
    });
}

/// Catches a panic of a subscriber or an exporter, so it cannot block a key.
fn catch_panic<T>(observe: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(observe)).ok()
}

/// No-op replacements for builds without the features `metrics` and `tracing`.
#[cfg(not(any(feature = "metrics", feature = "tracing")))]
mod unobserved {
    use super::Outcome;
    use crate::store::RecordId;

    pub(crate) fn request<F: Future>(flow: F) -> F {
        flow
    }

    pub(crate) fn identified(_: &RecordId) {}

    pub(crate) fn set_outcome(_: Outcome) {}
}
