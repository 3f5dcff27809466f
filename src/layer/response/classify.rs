//! Classifies a response: should it be stored, release its key, or count as an interruption?
//!
//! The answer is an [`Outcome`]. It comes from the handler if the response carries one, or else from the layer's
//! outcome function, or else from the default for the status, given the [`Progress`] of the work.
//!
//! Most responses are classified by their head, so the body of one that is not stored is never buffered. gRPC and
//! Connect can report an error later, in the trailers or in the body. Each `classify_*` method looks at one of these
//! parts. If none of them returns a [`WorkReport`], the caller asks to store the response with
//! [`Rules::report_for_storing`].
//!
//! A report is only a request. The engine decides in `run::rules::final_write`, whose header follows a response from
//! here to the store and the client.

use http::{HeaderMap, StatusCode, header::RETRY_AFTER, response};

use crate::{
    layer::{
        config::rules::Rules,
        outcome::{LayerDefault, Outcome, StatusOnly, explicit_outcome, is_failure},
        protocols::grpc,
    },
    response::StoredResponse,
    run::{FinalWrite, Progress, ResponseKind, Run, SideEffects, Started, Steps, WorkReport},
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

    /// Marks a 415 as [`Outcome::NothingDone`], so that the client can correct its content type.
    ///
    /// Call this only if the request lacks the content type that the protocol requires. The corrected request has the
    /// same fingerprint, so it would get a stored 415 as a replay.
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

        // A handler may return an error halfway through its writes, so an error commits them only if the handler itself
        // has added `Outcome::Done`. The layer's outcome function is not enough.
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

        // The function may fall back on `Outcome::of`, which has to return this layer's default. An extension
        // allocates, so it is only added if the status alone gives another answer.
        if default == Outcome::of_status(head.status) {
            return (outcome_fn.0)(head);
        }
        head.extensions.insert(LayerDefault(default));
        let outcome = (outcome_fn.0)(head);
        head.extensions.remove::<LayerDefault>();
        outcome
    }

    /// Returns the outcome of a response for which neither the handler nor the outcome function has chosen one.
    fn default_for_head(&self, head: &response::Parts, progress: Progress) -> Outcome {
        let status = self.effective_status(head);
        let default = self.default_for_status(status, progress);

        // The client will send this key again, and a stored error would keep that retry from resuming the work.
        if default == Outcome::Done && self.is_resumable && invites_retry(status, head) {
            return Outcome::Interrupted;
        }
        default
    }

    /// Returns the default outcome of a gRPC error that follows a successful head.
    fn default_for_trailers(&self, status: StatusCode, progress: Progress) -> Outcome {
        let default = self.default_for_status(status, progress);
        if default != Outcome::NothingDone || progress.side_effects == SideEffects::RuledOut {
            return default;
        }

        // The handler had begun to respond, so this error does not prove that it did nothing. Releasing the key could
        // run the work twice.
        if is_correctable(status) { Outcome::Done } else { Outcome::Interrupted }
    }

    fn default_for_status(&self, status: StatusCode, progress: Progress) -> Outcome {
        if is_failure(status) {
            self.default_for_server_failure(status, progress)
        } else {
            self.default_for_other_status(status, progress)
        }
    }

    /// Returns the default outcome of a 408 or a 5xx.
    fn default_for_server_failure(&self, status: StatusCode, progress: Progress) -> Outcome {
        if progress.side_effects == SideEffects::RuledOut {
            return Outcome::NothingDone;
        }

        // If a 500 were stored between a charge and its booking, every retry would get that 500, and nothing would ever
        // book the charge.
        let retry_can_finish_work = self.is_resumable
            || progress.steps == Steps::Called
            || (self.is_recommended && progress.started != Started::Never);
        if retry_can_finish_work {
            return Outcome::Interrupted;
        }

        // In this protocol, a 503 may come from a downstream call that has taken effect.
        if self.protocol.distrusts_503 && status == StatusCode::SERVICE_UNAVAILABLE {
            return Outcome::Interrupted;
        }

        match Outcome::of_status(status) {
            // Releasing the key would delete the record's step list.
            Outcome::NothingDone if progress.steps == Steps::ListOnly => Outcome::Interrupted,
            Outcome::Done if self.sender_retries_after(status) => Outcome::Interrupted,
            outcome => outcome,
        }
    }

    /// Returns the default outcome of any status except 408 and 5xx.
    fn default_for_other_status(&self, status: StatusCode, progress: Progress) -> Outcome {
        // By responding with a 4xx, the handler treats a nested run's error as a business error.
        let had_no_effect = matches!(progress.side_effects, SideEffects::RuledOut | SideEffects::OnlyNestedError);
        if is_error(status) && had_no_effect && self.allows_corrections {
            return Outcome::NothingDone;
        }

        let outcome = Outcome::of_status(status);
        if outcome != Outcome::Done {
            return outcome;
        }
        if self.sender_retries_after(status) {
            return Outcome::Interrupted;
        }

        // What remains is to guess from the status whether the request was turned away before the handler acted.
        // Resumable work needs no guess, and a started step or transaction disproves it.
        if self.is_resumable || progress.started == Started::InThisRun {
            return Outcome::Done;
        }

        // After a 401, clients send the same key again with a fresh access token.
        let expects_new_token = status == StatusCode::UNAUTHORIZED;
        let expects_correction = self.allows_corrections && is_correctable(status);
        if expects_new_token || expects_correction { Outcome::NothingDone } else { Outcome::Done }
    }

    /// Returns whether the protocol's senders, such as webhook providers, retry after this status.
    ///
    /// Their retry has to reach the handler, so the response must not be stored. Nor may the key be released, because
    /// only the handler can know that it did nothing.
    fn sender_retries_after(&self, status: StatusCode) -> bool {
        !self.protocol.final_statuses.contains(status)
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

/// Returns what a client concludes from a response.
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

/// Returns whether extractors or authentication use this status to turn a request away.
fn is_correctable(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST
            | StatusCode::UNAUTHORIZED
            | StatusCode::FORBIDDEN
            | StatusCode::PAYLOAD_TOO_LARGE
            | StatusCode::UNSUPPORTED_MEDIA_TYPE
            | StatusCode::UNPROCESSABLE_ENTITY
    )
}

/// Returns whether a status is an error, which includes the non-standard codes above 599.
fn is_error(status: StatusCode) -> bool {
    status >= StatusCode::BAD_REQUEST
}
