//! Times each store call, and reports how it has ended.
//!
//! `with_timeout` creates an [`ObservedCall`] for every call that it awaits. The metrics get the duration of each call,
//! and the log gets the failures, for which `cause.rs` describes the cause.

#[cfg(any(feature = "metrics", feature = "tracing"))]
use std::time::Instant;
use std::{thread, time::Duration};

use super::{Event, Throttle, cause};
use crate::store::StoreError;

/// A store call in progress. If it is dropped before its end is reported, it counts as cancelled or as a panic.
#[derive(Debug)]
pub(crate) struct ObservedCall<'a> {
    warnings: &'a Throttle,
    /// The name of the call, such as `claim`, or `None` once its end has been reported.
    operation: Option<&'static str>,
    /// Builds without metrics and spans do not time their calls, which saves reading the clock.
    #[cfg(any(feature = "metrics", feature = "tracing"))]
    started_at: Instant,
}

/// A store call that has not succeeded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedCall<'a> {
    pub(super) operation: &'static str,
    /// How long the call took, or `None` in a build that does not time its calls.
    pub(super) duration: Option<Duration>,
    pub(super) failure: CallFailure<'a>,
}

/// Why a store call has not succeeded.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallFailure<'a> {
    /// The store has returned an error.
    Error(&'a StoreError),
    /// The store has not responded in time.
    Timeout,
    /// The store has panicked, or the call was dropped during another panic.
    Panic,
    /// The caller has dropped the call.
    Cancelled,
}

impl<'a> ObservedCall<'a> {
    /// Starts to observe a call. `operation` names the call in metrics and logs.
    pub(crate) fn start(warnings: &'a Throttle, operation: &'static str) -> Self {
        Self {
            warnings,
            operation: Some(operation),
            #[cfg(any(feature = "metrics", feature = "tracing"))]
            started_at: Instant::now(),
        }
    }

    /// Reports that the store has responded, with this error or else successfully.
    pub(crate) fn end(&mut self, error: Option<&StoreError>) {
        match error {
            Some(error) => self.fail(CallFailure::Error(error)),
            None => self.succeed(),
        }
    }

    fn succeed(&mut self) {
        let Some(operation) = self.operation.take() else { return };

        // A successful call is reported only for its duration.
        if let Some(duration) = self.elapsed() {
            self.warnings.emit(&Event::StoreCallSucceeded { operation, duration });
        }
    }

    /// Reports that the call has failed, unless its end has been reported already.
    pub(crate) fn fail(&mut self, failure: CallFailure<'_>) {
        let Some(operation) = self.operation.take() else { return };

        let call = FailedCall { operation, duration: self.elapsed(), failure };
        let event =
            if call.is_stopped_by_caller() { Event::StoreCallStopped(call) } else { Event::StoreCallFailed(call) };
        self.warnings.emit(&event);
    }

    #[cfg(any(feature = "metrics", feature = "tracing"))]
    fn elapsed(&self) -> Option<Duration> {
        Some(self.started_at.elapsed())
    }

    #[cfg(not(any(feature = "metrics", feature = "tracing")))]
    fn elapsed(&self) -> Option<Duration> {
        None
    }
}

impl Drop for ObservedCall<'_> {
    fn drop(&mut self) {
        let failure = if thread::panicking() { CallFailure::Panic } else { CallFailure::Cancelled };
        self.fail(failure);
    }
}

impl FailedCall<'_> {
    /// Returns whether the call has ended only because its caller did, which is no reason for a warning.
    ///
    /// That happens if a client disconnects, or if the application shuts down and closes its pool under a background
    /// task.
    fn is_stopped_by_caller(&self) -> bool {
        match self.failure {
            CallFailure::Cancelled => true,
            CallFailure::Error(error) => {
                let is_background_call = matches!(self.operation, "purge" | "list" | "lookup");
                is_background_call && cause::is_pool_closed(error)
            }
            CallFailure::Timeout | CallFailure::Panic => false,
        }
    }

    /// Returns whether the call has failed because a record cannot be read.
    pub(super) fn is_record_damaged(&self) -> bool {
        matches!(self.failure, CallFailure::Error(error) if error.is_damaged())
    }
}

impl CallFailure<'_> {
    /// Returns the error type that metrics and logs show.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Error(error) => error.kind_name(),
            Self::Timeout => "timeout",
            Self::Panic => "panic",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns the cause for the log, if more is known than the error type.
    pub(super) fn cause(self) -> Option<String> {
        match self {
            Self::Error(error) => cause::describe(error),
            Self::Timeout => Some(cause::TIMED_OUT.to_owned()),
            Self::Panic | Self::Cancelled => None,
        }
    }
}
