//! Decides whether a response is stored, releases its key, or interrupts its run.
//!
//! This applies to handlers and recoveries. The engine then decides how to update the record.

use http::{HeaderMap, StatusCode, header::RETRY_AFTER, response};

use crate::{
    layer::{
        config::rules::Rules,
        outcome::{LayerDefault, Outcome, StatusOnly, is_failure, stated},
        protocols::grpc,
    },
    response::StoredResponse,
    run::{FinalWrite, Progress, ResponseKind, Run, WorkReport},
};

impl Rules {
    /// Returns the report for a response that is not stored, whatever its body is.
    #[inline]
    pub(crate) fn unstored_by_head(&self, head: &mut response::Parts, progress: Progress) -> Option<WorkReport> {
        if self.awaits_code(head) { None } else { self.unstored(head, progress) }
    }

    /// Like `unstored_by_head`, for a Connect error whose code is in its body.
    #[inline]
    pub(crate) fn unstored_by_code(
        &self,
        head: &mut response::Parts,
        body: &[u8],
        progress: Progress,
    ) -> Option<WorkReport> {
        self.awaits_code(head).then(|| grpc::note_code(head, body))?;
        self.unstored(head, progress)
    }

    /// Releases the key after a 415 for a request that lacks the content type which the protocol requires. The
    /// corrected request has the same fingerprint, and would otherwise get that 415 as a replay.
    pub(crate) fn allow_corrected_type(&self, head: &mut response::Parts, progress: Progress) {
        if head.status == StatusCode::UNSUPPORTED_MEDIA_TYPE
            && !progress.in_any_run
            && self.outcome_with(head, Outcome::NothingDone) == Outcome::NothingDone
        {
            head.extensions.insert(Outcome::NothingDone);
        }
    }

    fn awaits_code(&self, head: &response::Parts) -> bool {
        self.protocol.reads_grpc_status && grpc::hides_code(head)
    }

    fn unstored(&self, head: &mut response::Parts, progress: Progress) -> Option<WorkReport> {
        let final_write = self.outcome_of(head, progress).unstored()?;
        Some(WorkReport::new(final_write, response_kind(head, None)))
    }

    /// Returns the HTTP status of a response, or the equivalent of its gRPC code.
    pub(crate) fn status(&self, head: &response::Parts) -> StatusCode {
        if self.protocol.reads_grpc_status { grpc::status(head, None) } else { head.status }
    }

    /// Returns whether the outcome of a response, or a warning about it, depends on which work its key has started.
    pub(crate) fn depends_on_progress(&self, head: &response::Parts) -> bool {
        let status = self.status(head);
        status.as_u16() >= 400 && stated(head).is_none()
    }

    /// Returns whether the trailers of a response may change its outcome.
    pub(crate) fn depends_on_trailers(&self, trailers: Option<&HeaderMap>) -> bool {
        self.protocol.reads_grpc_status && trailers.is_some_and(grpc::is_error)
    }

    /// Returns the report for a response that its trailers keep from being stored, or `None` if it is to be stored.
    pub(crate) async fn unstored_by_trailers(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        run: &Run,
    ) -> Option<WorkReport> {
        let fields = trailers.filter(|_| self.depends_on_trailers(trailers))?;
        let mut whole = head.clone();
        whole.headers.extend(fields.clone());
        let progress = run.progress().await;
        // Only the handler knows what it did before it started to respond, so the default releases the key only if the
        // run is known to have had no side effects.
        let status = grpc::status(head, trailers);
        let default = match self.default_outcome(status, progress) {
            Outcome::NothingDone if progress.is_untouched => Outcome::NothingDone,
            Outcome::NothingDone if is_correctable(status) => Outcome::Done,
            Outcome::NothingDone => Outcome::Interrupted,
            outcome => outcome,
        };
        let final_write = self.outcome_with(&mut whole, default).unstored()?;
        Some(WorkReport::new(final_write, response_kind(head, trailers)))
    }

    /// Returns the outcome of a response: the handler's explicit `Outcome`, else the outcome function's, else the
    /// default.
    fn outcome_of(&self, head: &mut response::Parts, progress: Progress) -> Outcome {
        let status = self.status(head);
        let default = match self.default_outcome(status, progress) {
            Outcome::Done if self.is_resumable && is_resent(status, head) => Outcome::Interrupted,
            outcome => outcome,
        };
        self.outcome_with(head, default)
    }

    fn outcome_with(&self, head: &mut response::Parts, default: Outcome) -> Outcome {
        if let Some(outcome) = stated(head) {
            return outcome;
        }
        let Some(function) = &self.outcome else { return default };
        if default == Outcome::of_status(head.status) {
            return (function.0)(head);
        }
        head.extensions.insert(LayerDefault(default));
        let outcome = (function.0)(head);
        head.extensions.remove::<LayerDefault>();
        outcome
    }

    fn default_outcome(&self, status: StatusCode, progress: Progress) -> Outcome {
        let is_untouched = progress.is_untouched || progress.has_only_nested_error && !is_failure(status);
        let is_untouched_error = is_untouched && status.as_u16() >= 400;
        match Outcome::of_status(status) {
            _ if is_untouched_error && (self.allows_corrections || is_failure(status)) => Outcome::NothingDone,
            _ if self.is_resumable && is_failure(status) => Outcome::Interrupted,
            _ if self.is_recommended && is_failure(status) && progress.in_any_run => Outcome::Interrupted,
            // Storing the error would keep every retry from finishing the work.
            _ if is_failure(status) && progress.follows_step => Outcome::Interrupted,
            // Releasing the key would forget the steps.
            Outcome::NothingDone if is_failure(status) && progress.has_steps => Outcome::Interrupted,
            // Only the handler can know that it did nothing.
            Outcome::Done if !self.protocol.final_statuses.contains(status) => Outcome::Interrupted,
            _ if self.protocol.distrusts_503 && status == StatusCode::SERVICE_UNAVAILABLE => Outcome::Interrupted,
            Outcome::Done if self.is_resumable => Outcome::Done,
            // The request was not applied, and clients repeat it with the same key and a new token.
            Outcome::Done if status == StatusCode::UNAUTHORIZED && !progress.in_this_run => Outcome::NothingDone,
            Outcome::Done if self.allows_corrections && is_correctable(status) && !progress.in_this_run => {
                Outcome::NothingDone
            }
            outcome => outcome,
        }
    }

    /// Returns the report for a response that is to be stored. An error commits the handler's transaction only if the
    /// handler itself has added `Outcome::Done`. The outcome function of the layer is not enough.
    pub(crate) fn report(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        stored: StoredResponse,
    ) -> WorkReport {
        let response_kind = response_kind(head, trailers);
        let stored =
            if StatusOnly::is_in(&head.extensions) { StoredResponse::not_replayable(head.status) } else { stored };
        let commits = matches!(response_kind, ResponseKind::Success | ResponseKind::StatedError);
        WorkReport { commits, ..WorkReport::new(FinalWrite::Complete(stored), response_kind) }
    }
}

/// Returns what a client concludes from a response.
pub(crate) fn response_kind(head: &response::Parts, trailers: Option<&HeaderMap>) -> ResponseKind {
    let status = grpc::status(head, trailers);
    if status.is_success() || status.is_redirection() {
        ResponseKind::Success
    } else if head.extensions.get() == Some(&Outcome::Done) {
        ResponseKind::StatedError
    } else if is_failure(status) || Outcome::of_status(status) != Outcome::Done || is_resent(status, head) {
        ResponseKind::RetryableError
    } else {
        ResponseKind::FinalError
    }
}

/// Returns whether an error tells the client to send the same key again, with a new token or after a while.
fn is_resent(status: StatusCode, head: &response::Parts) -> bool {
    status == StatusCode::UNAUTHORIZED || status == StatusCode::CONFLICT && head.headers.contains_key(RETRY_AFTER)
}

/// Returns whether a status is one with which extractors and authentication reject a request.
fn is_correctable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 413 | 415 | 422)
}
