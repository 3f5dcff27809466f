//! What a run knows about its work apart from the steps: how the work has ended, and what it may still do.
//!
//! [`WorkStatus`] is part of the run's locked state. Steps, inner layers and the end of the run report events here. The
//! final write reads the resulting [end mark](../../../ARCHITECTURE.md#the-map), which tells a retry whether it may
//! run.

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
    /// The key is being released, or a commit has completed it while its response is still streaming.
    Closed,
}

/// What an idempotency layer between the record's owner and the handler has told the run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum InnerLayer {
    /// There is no inner layer, or it has nothing to add.
    #[default]
    Silent,
    AllowsSteps,
    RejectedRequest,
}

impl WorkStatus {
    /// Describes a claim that has failed. No work runs under it, so a retry may run.
    pub(super) fn of_failed_claim() -> Self {
        Self { end_mark: Some(EndMark::Rerun), ..Self::default() }
    }

    /// Notes that an inner layer has declared reruns, so its handler may call steps.
    pub(in crate::run) fn note_inner_layer_allows_steps(&mut self) {
        self.inner_layer = InnerLayer::AllowsSteps;
    }

    /// Notes that an inner layer has rejected the request, because this run cannot give that layer's guarantees.
    pub(in crate::run) fn note_inner_layer_rejected(&mut self) {
        self.inner_layer = InnerLayer::RejectedRequest;
    }

    /// Notes that the work has called a step in a layer that allows none.
    pub(in crate::run) fn note_refused_step(&mut self) {
        self.has_refused_step = true;
    }

    /// Notes that the work has panicked, so a blocked retry need not wait for it.
    pub(in crate::run) fn note_panic(&mut self) {
        self.end_mark = Some(EndMark::BrokenOff);
    }

    /// Notes that the work has ended with this kind of response, and that the run sends `final_write`.
    pub(in crate::run) fn note_end(&mut self, response_kind: ResponseKind, final_write: &FinalWrite) {
        match final_write {
            FinalWrite::Complete(_) => {
                self.key = KeyFate::StoringResponse;
                self.end_mark = None;
            }
            FinalWrite::Release => {
                self.close_key();
                self.end_mark = self.end_mark_after(response_kind);
            }
            FinalWrite::Abandon => self.end_mark = self.end_mark_after(response_kind),
        }
    }

    /// Notes that no later attempt will run, because the key is released, or completed by a commit.
    pub(in crate::run) fn close_key(&mut self) {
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

    /// Returns whether the run completes or releases its key, so no later attempt makes up for an unfinished call.
    pub(super) fn closes_key(&self) -> bool {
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
            // A timeout cancels the handler, but not the call that it was waiting for. So only a panic leaves a mark.
            let has_panicked = self.end_mark == Some(EndMark::BrokenOff);
            return has_panicked.then_some(EndMark::BrokenOff);
        }
        Some(if self.has_refused_step { EndMark::BrokenOff } else { EndMark::Rerun })
    }
}
