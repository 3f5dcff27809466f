//! Records how a handler (the *work*) has ended, and derives from that whether a retry may run it again.
//!
//! By default, a request runs at most once: if it ends without a stored response, it may have had side effects, so its
//! retry is blocked. The request can leave an [`EndMark`] in the store to say more:
//!
//! | the work | end mark | a retry |
//! | --- | --- | --- |
//! | returns a response that is not stored, such as a 503 | `Rerun` | runs |
//! | panics, or responds after a refused step | `BrokenOff` | is blocked |
//! | times out, or its process dies | none | is blocked, and at first told to come back later |
//!
//! A *step* is a recorded call to another service. It only makes sense if retries run the handler again, so a layer
//! that runs requests at most once *refuses* it, unless it has a recovery function. A record with steps allows a rerun
//! without any mark.
//!
//! [`WorkStatus`] also holds what a second idempotency layer, inside the one that owns the key, has reported.

use crate::{
    run::rules::final_write::{FinalWrite, ResponseKind},
    store::steps::EndMark,
};

/// The events in a run's work that decide how the run may end.
#[derive(Default)]
pub(in crate::run) struct WorkStatus {
    key: KeyFate,
    end_mark: Option<EndMark>,
    /// Whether the work has called a step in a layer that allows none. The code before that call may have had side
    /// effects, so it must not run again.
    has_refused_step: bool,
    inner_layer: InnerLayer,
}

/// Whether a later attempt can still continue the work.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum KeyFate {
    /// The work is still running, or has left its record to the next attempt.
    #[default]
    Open,
    /// The work has ended, and its response is being stored.
    StoringResponse,
    /// The key's record is being deleted, or the work's own transaction has stored the response while its body is still
    /// streaming.
    Closed,
}

/// What an idempotency layer between the record's owner and the handler has told the run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum InnerLayer {
    /// There is no inner layer, or it has nothing to add.
    #[default]
    Silent,
    /// The inner layer lets retries run its handler again, so that handler may call steps.
    AllowsSteps,
    /// The inner layer has not called the handler, because the outer one cannot give its guarantees.
    RejectedRequest,
}

impl WorkStatus {
    /// Describes a claim that has failed. No work runs under it, so a retry may run.
    pub(super) fn of_failed_claim() -> Self {
        Self { end_mark: Some(EndMark::Rerun), ..Self::default() }
    }

    pub(in crate::run) fn set_inner_layer_allows_steps(&mut self) {
        self.inner_layer = InnerLayer::AllowsSteps;
    }

    pub(in crate::run) fn set_rejected_by_inner_layer(&mut self) {
        self.inner_layer = InnerLayer::RejectedRequest;
    }

    /// Records that the work has called a step in a layer that allows none, which rules out a rerun.
    pub(in crate::run) fn note_refused_step(&mut self) {
        self.has_refused_step = true;
    }

    /// Records that the work has panicked. Call this before [`set_ended`](Self::set_ended), which keeps the mark.
    pub(in crate::run) fn set_panicked(&mut self) {
        self.end_mark = Some(EndMark::BrokenOff);
    }

    /// Records that the work has ended with this kind of response, and that `final_write` is sent to the store.
    pub(in crate::run) fn set_ended(&mut self, response_kind: ResponseKind, final_write: &FinalWrite) {
        match final_write {
            FinalWrite::Complete(_) => {
                self.key = KeyFate::StoringResponse;
                self.end_mark = None;
            }
            FinalWrite::Release => {
                self.set_key_closed();
                self.end_mark = self.end_mark_after(response_kind);
            }
            FinalWrite::Abandon => self.end_mark = self.end_mark_after(response_kind),
        }
    }

    /// Records that no later attempt will continue the work. A response that is being stored already implies that.
    pub(in crate::run) fn set_key_closed(&mut self) {
        if self.key == KeyFate::Open {
            self.key = KeyFate::Closed;
        }
    }

    pub(super) fn inner_layer_allows_steps(&self) -> bool {
        self.inner_layer == InnerLayer::AllowsSteps
    }

    pub(in crate::run) fn is_rejected_by_inner_layer(&self) -> bool {
        self.inner_layer == InnerLayer::RejectedRequest
    }

    /// Returns whether the work has ended with a response that is being stored.
    pub(in crate::run) fn has_response(&self) -> bool {
        self.key == KeyFate::StoringResponse
    }

    /// Returns whether the response is stored or the record deleted, so no later attempt makes up for an unfinished
    /// call.
    pub(super) fn is_last_attempt(&self) -> bool {
        self.key != KeyFate::Open
    }

    /// Returns the mark that tells retries how this run has ended, or `None` if the run has a response to store or
    /// counts as a crash.
    pub(in crate::run) fn end_mark(&self) -> Option<EndMark> {
        self.end_mark
    }

    /// Returns the end mark of a run that stores no response. Work that has returned normally asks for a rerun.
    fn end_mark_after(&self, response_kind: ResponseKind) -> Option<EndMark> {
        if response_kind == ResponseKind::NoResponse {
            // A timeout cancels the handler, but its last call may still take effect. `BrokenOff` would claim that
            // nothing more can happen, so only a panic leaves that mark.
            let has_panicked = self.end_mark == Some(EndMark::BrokenOff);
            return has_panicked.then_some(EndMark::BrokenOff);
        }
        Some(if self.has_refused_step { EndMark::BrokenOff } else { EndMark::Rerun })
    }
}
