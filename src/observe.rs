//! Metrics, spans and events for operators. Without the features `metrics` and `tracing`, nothing is observed.
//!
//! Observing cannot change what a request does. If a subscriber or an exporter panics, only that observation is lost.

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

#[cfg(not(any(feature = "metrics", feature = "tracing")))]
pub(crate) use off::{Call, claimed, describe, emit, identified, request, set_outcome};
#[cfg(any(feature = "metrics", feature = "tracing"))]
pub(crate) use on::{Call, claimed, describe, emit, identified, request, set_outcome};

use std::time::Duration;

use crate::store::{RecordId, StoreError};

/// The outcome of a guarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(any(feature = "metrics", feature = "tracing")), expect(dead_code, reason = "unused without them"))]
pub(crate) enum Outcome {
    /// Nothing ran and no response was sent, because the client disconnected or a user's function panicked.
    Cancelled,
    /// The runtime ended while the handler was running.
    Interrupted,
    /// The handler ran, and its response is stored.
    Completed,
    /// The handler ran, but its response could not be stored yet.
    Pending,
    /// The response is sent while it is produced, and the run ends with it.
    Streaming,
    /// The handler did nothing, and the key is free.
    Released,
    /// The run was interrupted.
    Abandoned,
    /// The handler ran, but another run had taken over the key.
    Superseded,
    /// The handler ran without a record.
    Unprotected,
    /// A layer around this one guards the request.
    Nested,
    /// The key source found no key, so the request passed through.
    Keyless,
    /// The stored response was sent.
    Replayed,
    /// The request was refused. The text is the name of the reason.
    Refused(&'static str),
}

#[cfg(any(feature = "metrics", feature = "tracing"))]
impl Outcome {
    /// The names of all outcomes that are not refusals.
    #[cfg(feature = "metrics")]
    const NAMES: &str = "completed replayed cancelled interrupted pending streaming released abandoned superseded unprotected nested \
         keyless";

    /// Returns the name. For a refusal, it is the name of the problem type.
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

/// Something that happened, in a request or outside of one.
#[derive(Debug)]
#[allow(dead_code, reason = "each feature reads some of it")]
pub(crate) enum Event<'a> {
    /// A run of this process ended after another run had taken over its record.
    LeaseLost(&'a RecordId),
    /// The store failed for too long, so the outcome of a run was never stored.
    GivenUp(&'a RecordId),
    /// The result of some work is too large, or cannot be written as JSON.
    ResultNotStored(&'a RecordId),
    /// The steps of a run do not fit those of an earlier attempt. The text says why.
    StepsChanged(&'a RecordId, &'a str),
    /// A purge removed this many records.
    Purged(usize),
    /// A request carries credentials, but the layer has no scope.
    Unscoped,
    /// A fingerprint that compares bytes has refused a request.
    Mismatch,
    /// A request has claimed its record. The number is the attempt.
    Claimed(u32),
    /// A guarded request has ended.
    Ended(Outcome),
    /// A store call ended. If it failed, `failure` is the kind of failure.
    Called { operation: &'static str, took: Duration, failure: Option<&'static str>, error: Option<&'a StoreError> },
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
        emit(&Event::Entered(what));
        Self(Some(what))
    }

    pub(crate) fn leave(&mut self) {
        if let Some(what) = self.0.take() {
            emit(&Event::Left(what));
        }
    }
}

impl Drop for Level {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Does nothing and costs nothing.
#[cfg(not(any(feature = "metrics", feature = "tracing")))]
mod off {
    use std::future::Future;

    use super::{Event, Outcome};
    use crate::store::{RecordId, StoreError};

    pub(crate) fn request<F: Future>(flow: F) -> F {
        flow
    }

    pub(crate) fn identified(_: &RecordId) {}

    pub(crate) fn claimed(_: u32) {}

    pub(crate) fn set_outcome(_: Outcome) {}

    pub(crate) fn emit(_: &Event<'_>) {}

    pub(crate) fn describe() {}

    #[derive(Debug)]
    pub(crate) struct Call;

    impl Call {
        pub(crate) fn start(_: &'static str) -> Self {
            Self
        }

        pub(crate) fn end(&mut self, _: Option<&StoreError>) {}

        pub(crate) fn fail(&mut self, _: &'static str) {}
    }
}

/// Passes events on to the enabled features.
#[cfg(any(feature = "metrics", feature = "tracing"))]
mod on {
    use std::{
        cell::Cell,
        future::Future,
        panic::{AssertUnwindSafe, catch_unwind},
        thread,
        time::Instant,
    };

    use tokio::task_local;

    #[cfg(feature = "metrics-0_24")]
    use super::metrics_0_24;
    #[cfg(feature = "metrics")]
    use super::metrics_0_25;
    #[cfg(feature = "tracing")]
    use super::tracing;
    use super::{Event, Outcome};
    use crate::store::{RecordId, StoreError};

    task_local! {
        /// The guarded request that is being polled.
        static REQUEST: Request;
    }

    /// Reports the outcome when it is dropped, so each request counts once, however it ends.
    struct Request {
        outcome: Cell<Outcome>,
        #[cfg(feature = "tracing")]
        trace: tracing::Trace,
    }

    impl Request {
        fn new() -> Self {
            Self {
                outcome: Cell::new(Outcome::Cancelled),
                #[cfg(feature = "tracing")]
                trace: tracing::Trace::new(),
            }
        }
    }

    impl Drop for Request {
        fn drop(&mut self) {
            emit(&Event::Ended(self.outcome.get()));
            #[cfg(feature = "tracing")]
            catch_panic(|| self.trace.ended(self.outcome.get()));
        }
    }

    /// Observes a guarded request in whatever task it is polled.
    pub(crate) fn request<F: Future>(flow: F) -> impl Future<Output = F::Output> {
        let request = Request::new();
        #[cfg(feature = "tracing")]
        let flow = request.trace.follow(flow);
        REQUEST.scope(request, flow)
    }

    /// Reports which record the request is about.
    #[cfg_attr(not(feature = "tracing"), expect(unused_variables, reason = "metrics name no key"))]
    pub(crate) fn identified(id: &RecordId) {
        #[cfg(feature = "tracing")]
        with_request(|request| request.trace.identified(id));
    }

    /// Reports that the request has claimed its record. If the request ended now, it would count as interrupted.
    pub(crate) fn claimed(attempt: u32) {
        set_outcome(Outcome::Interrupted);
        emit(&Event::Claimed(attempt));
        #[cfg(feature = "tracing")]
        with_request(|request| request.trace.claimed(attempt));
    }

    /// Sets the outcome of the request, which a later call can replace. Only `Superseded` is final, whatever response
    /// the client gets.
    pub(crate) fn set_outcome(outcome: Outcome) {
        with_request(|request| {
            if request.outcome.get() != Outcome::Superseded {
                request.outcome.set(outcome);
            }
        });
    }

    /// Reports an event.
    pub(crate) fn emit(event: &Event<'_>) {
        catch_panic(|| {
            #[cfg(feature = "metrics")]
            metrics_0_25::emit(event);
            #[cfg(feature = "metrics-0_24")]
            metrics_0_24::emit(event);
            #[cfg(feature = "tracing")]
            tracing::emit(event);
        });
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

    fn with_request(emit: impl FnOnce(&Request)) {
        // There is no current request if, for example, the application settles a key.
        catch_panic(|| REQUEST.try_with(emit));
    }

    /// Catches a panic of a subscriber or an exporter, so it cannot block a key.
    pub(super) fn catch_panic<T>(observe: impl FnOnce() -> T) -> Option<T> {
        catch_unwind(AssertUnwindSafe(observe)).ok()
    }

    /// A store call that has not ended yet.
    #[derive(Debug)]
    pub(crate) struct Call {
        operation: &'static str,
        /// `None` once it has ended.
        start: Option<Instant>,
    }

    impl Call {
        pub(crate) fn start(operation: &'static str) -> Self {
            Self { operation, start: Some(Instant::now()) }
        }

        pub(crate) fn end(&mut self, error: Option<&StoreError>) {
            self.emit(error.map(StoreError::name), error);
        }

        pub(crate) fn fail(&mut self, failure: &'static str) {
            self.emit(Some(failure), None);
        }

        fn emit(&mut self, failure: Option<&'static str>, error: Option<&StoreError>) {
            let Some(start) = self.start.take() else { return };
            emit(&Event::Called { operation: self.operation, took: start.elapsed(), failure, error });
        }
    }

    impl Drop for Call {
        fn drop(&mut self) {
            self.fail(if thread::panicking() { "panic" } else { "cancelled" });
        }
    }
}
