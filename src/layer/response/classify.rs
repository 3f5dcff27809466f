//! Decides from a handler's response what a retry with the same idempotency key should get.
//!
//! A 201 has to be stored, or the retry would charge again. A 429 must not be stored, or the retry could never succeed.
//! The answer is an [`Outcome`], which this module turns into a [`WorkReport`] for the engine:
//!
//! | outcome | the report asks to | a retry |
//! | --- | --- | --- |
//! | `Done` | store the response (`Complete`) | gets that response |
//! | `NothingDone` | forget the key (`Release`) | runs like a new request |
//! | `Interrupted` | keep the key without a response (`Abandon`) | is known to follow a possible side effect |
//!
//! The outcome comes from the response's extensions if the handler has put one there, or else from the user's `outcome`
//! function, or else from `defaults`. A default depends on the status, and on the [`Progress`]: what the handler has
//! started so far, in this request or an earlier one with the key.
//!
//! Most responses are classified by their head, so the body of one that is not stored is never buffered. gRPC and the
//! related Connect protocol can report an error later, in the trailers or in the body. Each `classify_*` method looks
//! at one of these parts, and **returns `None` if it has nothing against storing**. If all do, the caller uses
//! [`Rules::report_for_storing`].
//!
//! A report is only a request. The engine has the last word, in `run::rules::final_write`.

mod defaults;

use http::{HeaderMap, StatusCode, header::RETRY_AFTER, response};

use crate::{
    layer::{
        config::rules::Rules,
        outcome::{LayerDefault, Outcome, StatusOnly, explicit_outcome, is_failure},
        protocols::grpc,
    },
    response::StoredResponse,
    run::{FinalWrite, Progress, ResponseKind, Run, Started, WorkReport},
};

impl Rules {
    /// Returns the HTTP status of a response or, in a layer for gRPC, the equivalent of its gRPC code.
    pub(crate) fn effective_status(&self, head: &response::Parts) -> StatusCode {
        if self.protocol.reads_grpc_status { grpc::status(head, None) } else { head.status }
    }

    /// Returns whether the [`Progress`] is needed to classify a response or to warn about it. Finding out the progress
    /// can cost a read from the store.
    pub(crate) fn depends_on_progress(&self, head: &response::Parts) -> bool {
        is_error(self.effective_status(head)) && explicit_outcome(head).is_none()
    }

    /// Marks a 415 as [`Outcome::NothingDone`], so that the client can correct its content type and use the same key.
    ///
    /// Call this only if the request lacks the content type that the protocol requires. That protocol compares requests
    /// only by their body, so the corrected request would count as a retry, and get the stored 415.
    pub(crate) fn allow_corrected_content_type(&self, head: &mut response::Parts, progress: Progress) {
        if head.status != StatusCode::UNSUPPORTED_MEDIA_TYPE || progress.started != Started::Never {
            return;
        }
        if self.resolve_outcome(head, Outcome::NothingDone) == Outcome::NothingDone {
            head.extensions.insert(Outcome::NothingDone);
        }
    }

    /// Returns a report if the head alone shows that the response must not be stored.
    #[inline]
    pub(crate) fn classify_head(&self, head: &mut response::Parts, progress: Progress) -> Option<WorkReport> {
        // The status may mislead, so the decision is left to `classify_body`.
        if self.has_error_code_in_body(head) {
            return None;
        }
        self.report_unless_stored(head, progress)
    }

    /// Returns a report if the body is a Connect error that must not be stored.
    ///
    /// The error's code is saved in `head`, so that later calls classify the response by that code.
    #[inline]
    pub(crate) fn classify_body(
        &self,
        head: &mut response::Parts,
        body: &[u8],
        progress: Progress,
    ) -> Option<WorkReport> {
        if !self.has_error_code_in_body(head) {
            return None;
        }
        grpc::save_connect_code(head, body);
        self.report_unless_stored(head, progress)
    }

    /// Returns whether the trailers have a gRPC error, which may change the response's outcome.
    pub(crate) fn depends_on_trailers(&self, trailers: Option<&HeaderMap>) -> bool {
        self.protocol.reads_grpc_status && trailers.is_some_and(grpc::is_error)
    }

    /// Returns a report if the trailers have a gRPC error that must not be stored.
    pub(crate) async fn classify_trailers(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        run: &Run,
    ) -> Option<WorkReport> {
        if !self.depends_on_trailers(trailers) {
            return None;
        }

        // The outcome function only sees a head, so it gets the trailers as headers.
        let mut merged_head = head.clone();
        merged_head.headers.extend(trailers?.clone());

        let progress = run.progress().await;
        let default = self.default_for_trailers(grpc::status(head, trailers), progress);
        let final_write = write_unless_stored(self.resolve_outcome(&mut merged_head, default))?;
        Some(WorkReport::new(final_write, response_kind(head, trailers)))
    }

    /// Returns the report that asks the engine to store a response.
    pub(crate) fn report_for_storing(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        mut stored: StoredResponse,
    ) -> WorkReport {
        if StatusOnly::is_in(&head.extensions) {
            stored = StoredResponse::not_replayable(head.status);
        }

        // The handler may have written in the layer's transaction. It may also have returned an error halfway through
        // those writes, with `?`. So they commit only for a success, or for an error to which the handler itself has
        // added `Outcome::Done`. The layer's outcome function is not enough.
        let kind = response_kind(head, trailers);
        WorkReport { commits_transaction: kind.is_deliberate(), ..WorkReport::new(FinalWrite::Complete(stored), kind) }
    }

    /// Returns whether the response may be a Connect error whose status does not reveal its code.
    fn has_error_code_in_body(&self, head: &response::Parts) -> bool {
        self.protocol.reads_grpc_status && grpc::hides_code(head)
    }

    /// Returns the report for a response, or `None` if the response is to be stored.
    fn report_unless_stored(&self, head: &mut response::Parts, progress: Progress) -> Option<WorkReport> {
        let default = self.default_for_head(head, progress);
        let final_write = write_unless_stored(self.resolve_outcome(head, default))?;
        Some(WorkReport::new(final_write, response_kind(head, None)))
    }

    /// Returns the outcome that the handler or the outcome function has chosen, or else `default`.
    fn resolve_outcome(&self, head: &mut response::Parts, default: Outcome) -> Outcome {
        if let Some(outcome) = explicit_outcome(head) {
            return outcome;
        }
        let Some(outcome_fn) = &self.outcome else { return default };

        // The user's function may fall back on `Outcome::of(head)`, which has to return `default`. That method sees
        // only the head, so `default` travels in an extension. An extension allocates, so it is left out if the status
        // alone gives the same answer.
        if default == Outcome::of_status(head.status) {
            return (outcome_fn.0)(head);
        }
        head.extensions.insert(LayerDefault(default));
        let outcome = (outcome_fn.0)(head);
        head.extensions.remove::<LayerDefault>();
        outcome
    }
}

/// Returns the final write that an outcome asks for, or `None` if it asks to store the response.
fn write_unless_stored(outcome: Outcome) -> Option<FinalWrite> {
    match outcome {
        Outcome::Done => None,
        Outcome::NothingDone => Some(FinalWrite::Release),
        Outcome::Interrupted => Some(FinalWrite::Abandon),
    }
}

/// Returns what a client concludes from a response: that it has succeeded, has failed for good, or should retry.
pub(crate) fn response_kind(head: &response::Parts, trailers: Option<&HeaderMap>) -> ResponseKind {
    let status = grpc::status(head, trailers);
    if status.is_success() || status.is_redirection() {
        return ResponseKind::Success;
    }
    if explicit_outcome(head) == Some(Outcome::Done) {
        return ResponseKind::ExplicitError;
    }

    let was_not_carried_out = Outcome::of_status(status) != Outcome::Done;
    if is_failure(status) || was_not_carried_out || invites_retry(status, head) {
        ResponseKind::RetryableError
    } else {
        ResponseKind::NonRetryableError
    }
}

/// Returns whether a 4xx asks the client to send the same key again, with a new access token or after a while.
fn invites_retry(status: StatusCode, head: &response::Parts) -> bool {
    match status {
        StatusCode::UNAUTHORIZED => true,
        StatusCode::CONFLICT => head.headers.contains_key(RETRY_AFTER),
        _ => false,
    }
}

/// Returns whether a status is an error, which includes the non-standard codes above 599.
fn is_error(status: StatusCode) -> bool {
    status >= StatusCode::BAD_REQUEST
}
