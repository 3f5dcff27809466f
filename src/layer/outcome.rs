//! What a response says about its request.

use http::{Extensions, HeaderMap, StatusCode, response};

use crate::{
    deprecated::names::marked_outcome,
    layer::{config::Shared, preset::grpc},
    observe::Event,
    response::StoredResponse,
    run::{Ending, Meaning, Progress, Report, Run},
    store::RecordId,
};

/// Says whether a response is final, and so decides what a retry gets.
///
/// Add it to the extensions of a response, or, with the feature `axum`, return it as a part of the response. If a
/// response has none, the function that you passed to [`IdempotencyLayer::outcome`](crate::IdempotencyLayer::outcome)
/// decides, or else [`Outcome::of`].
///
/// ```
/// # #[cfg(feature = "axum")] {
/// use axum::{http::StatusCode, response::IntoResponse};
/// use tower_idempotency::Outcome;
///
/// fn sold_out() -> impl IntoResponse {
///     (StatusCode::CONFLICT, Outcome::NothingDone, "sold out")
/// }
///
/// fn gateway_timed_out() -> impl IntoResponse {
///     (StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted, "the gateway is silent")
/// }
/// # let _ = (sold_out(), gateway_timed_out());
/// # }
/// ```
///
/// Without axum:
///
/// ```
/// use http::Response;
/// use tower_idempotency::Outcome;
///
/// let mut response = Response::new("sold out");
/// response.extensions_mut().insert(Outcome::NothingDone);
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was completed, successfully or not. The response is stored, and retries get it.
    Done,
    /// Nothing was done. The key is free, also for a corrected request, and a retry runs as attempt 1.
    ///
    /// Use it only if nothing happened, because the retry does not learn of this run. If a [step](crate::Attempt::step)
    /// has finished or an earlier run was interrupted, this run counts as interrupted instead.
    ///
    /// In [transactional mode](crate::IdempotencyLayer::transactional) the handler's writes are rolled back.
    NothingDone,
    /// The run was interrupted and may have taken effect. By default a retry runs and sees that it is attempt 2; see
    /// [`on_abandoned`](crate::IdempotencyLayer::on_abandoned).
    ///
    /// In [transactional mode](crate::IdempotencyLayer::transactional) the handler's writes are rolled back.
    Interrupted,
}

impl Outcome {
    /// Returns the default outcome of a response: [`NothingDone`](Self::NothingDone) for the statuses 307, 308, 425,
    /// 429 and 503, which say that the server has not carried out the request, and [`Done`](Self::Done) for all others.
    ///
    /// Within the [`outcome`](crate::IdempotencyLayer::outcome) function of a layer, it returns the default of that
    /// layer. So your function keeps the rules of [`recommended`](crate::IdempotencyLayer::recommended) and of a preset
    /// for the responses that it passes on.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use http::StatusCode;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore, Outcome};
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new());
    /// let layer = layer.outcome(|response| match response.status {
    ///     // It is not known what the gateway did.
    ///     StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => Outcome::Interrupted,
    ///     // All other responses keep their default meaning.
    ///     _ => Outcome::of(response),
    /// });
    /// # let _ = layer;
    /// # }
    /// ```
    #[must_use]
    pub fn of(response: &response::Parts) -> Self {
        response.extensions.get::<LayerDefault>().map_or_else(|| Self::of_status(response.status), |default| default.0)
    }

    /// Returns how a run ends if its response is not stored.
    pub(super) fn unstored(self) -> Option<Ending> {
        match self {
            Self::Done => None,
            Self::NothingDone => Some(Ending::Release),
            Self::Interrupted => Some(Ending::Abandon),
        }
    }

    fn of_status(status: StatusCode) -> Self {
        match status {
            StatusCode::TEMPORARY_REDIRECT
            | StatusCode::PERMANENT_REDIRECT
            | StatusCode::TOO_EARLY
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE => Self::NothingDone,
            _ => Self::Done,
        }
    }
}

/// Marks a response that must not be stored, such as one with a new API key. Only its status is stored.
///
/// The client gets the whole response. A retry does not run, and gets
/// [`NotReplayable`](crate::Rejection::NotReplayable). The mark does not change the [`Outcome`], and the results of
/// steps and receipts are stored as usual.
///
/// Add it to the extensions of a response, or, with the feature `axum`, return it as a part of the response.
///
/// ```
/// # #[cfg(feature = "axum")] {
/// use axum::{http::StatusCode, response::IntoResponse};
/// use tower_idempotency::StatusOnly;
///
/// fn created(api_key: String) -> impl IntoResponse {
///     (StatusCode::CREATED, StatusOnly, api_key)
/// }
/// # let _ = created(String::new());
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StatusOnly;

impl StatusOnly {
    pub(super) fn is_in(extensions: &Extensions) -> bool {
        extensions.get::<Self>().is_some()
    }
}

/// In the extensions of a response while the user's outcome function looks at it.
#[derive(Clone)]
struct LayerDefault(Outcome);

impl Shared {
    /// Returns whether the outcome of a response, or a warning about it, depends on what its key has begun.
    pub(super) fn depends_on_progress(&self, head: &response::Parts) -> bool {
        let status = self.config.preset.status(head);
        status.as_u16() >= 400
            && stated(head).is_none()
            && (self.engine.policy.is_recommended || Outcome::of_status(status) == Outcome::Done)
    }

    /// Returns whether the trailers of a response may change its outcome.
    pub(super) fn depends_on_trailers(&self, trailers: Option<&HeaderMap>) -> bool {
        self.config.preset.is_grpc() && trailers.is_some_and(grpc::is_error)
    }

    /// Returns the report for a response that its trailers keep from being stored, or `None` if it is to be stored.
    pub(super) async fn unstored_by_trailers(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        run: &Run,
    ) -> Option<Report> {
        let mut whole = head.clone();
        whole.headers.extend(trailers?.clone());
        let progress = run.progress().await;
        // Only the handler knows what it did before it began to respond, so the default never frees the key.
        let status = grpc::status(head, trailers);
        let default = match self.default_outcome(status, progress) {
            Outcome::NothingDone if is_correctable(status) => Outcome::Done,
            Outcome::NothingDone => Outcome::Interrupted,
            outcome => outcome,
        };
        let ending = self.outcome_with(&mut whole, default).unstored()?;
        Some(Report::new(ending, meaning(head, trailers)))
    }

    /// Returns what a response says about its request: the word of the handler, the outcome function, or the default.
    pub(super) fn outcome_of(&self, head: &mut response::Parts, progress: Progress) -> Outcome {
        let default = self.default_outcome(self.config.preset.status(head), progress);
        self.outcome_with(head, default)
    }

    fn outcome_with(&self, head: &mut response::Parts, default: Outcome) -> Outcome {
        if let Some(outcome) = stated(head) {
            return outcome;
        }
        let Some(function) = &self.config.outcome else { return default };
        if default == Outcome::of_status(head.status) {
            return (function.0)(head);
        }
        head.extensions.insert(LayerDefault(default));
        let outcome = (function.0)(head);
        head.extensions.remove::<LayerDefault>();
        outcome
    }

    fn default_outcome(&self, status: StatusCode, progress: Progress) -> Outcome {
        let is_recommended = self.engine.policy.is_recommended;
        match Outcome::of_status(status) {
            _ if is_recommended && is_failure(status) && progress.in_any_run => Outcome::Interrupted,
            // Only the handler can know that it did nothing.
            Outcome::Done if !self.config.preset.is_final(status) => Outcome::Interrupted,
            // Handlers pass on the `UNAVAILABLE` of a call that may have arrived.
            _ if self.config.preset.is_grpc() && status == StatusCode::SERVICE_UNAVAILABLE => Outcome::Interrupted,
            // A preset says which errors its senders expect again.
            Outcome::Done if is_recommended && self.config.preset.allows_corrections() && is_correctable(status) => {
                if progress.in_this_run {
                    Outcome::Done
                } else {
                    Outcome::NothingDone
                }
            }
            outcome => outcome,
        }
    }

    /// Returns the report for a response that is to be stored. An error commits the handler's transaction only if the
    /// handler itself has added `Outcome::Done`. The outcome function of the layer is not enough.
    pub(super) fn report(
        &self,
        head: &response::Parts,
        trailers: Option<&HeaderMap>,
        stored: StoredResponse,
    ) -> Report {
        let meaning = meaning(head, trailers);
        let stored =
            if StatusOnly::is_in(&head.extensions) { StoredResponse::not_replayable(head.status) } else { stored };
        let commits = match &self.config.deprecated.commit_when {
            Some(commits) => self.engine.transactions.is_some() && (commits.0)(head),
            None => matches!(meaning, Meaning::Success | Meaning::Verdict),
        };
        Report { commits, ..Report::new(Ending::Complete(stored), meaning) }
    }

    /// Warns of a stored response that its handler probably did not mean to be final.
    pub(super) fn warn_of_stored(&self, id: &RecordId, head: &response::Parts, progress: Progress) {
        let status = self.config.preset.status(head);
        if status.as_u16() < 400 || stated(head).is_some() {
            return;
        }
        if progress.has_finished_steps {
            self.warnings.error_over_steps.emit(&Event::ErrorStoredOverSteps(id, status));
        } else if self.engine.policy.is_recommended && is_failure(status) {
            self.warnings.failure.emit(&Event::FailureStored(id, status));
        }
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.warnings.denial.emit(&Event::DenialStored(id, status));
        }
    }
}

/// Returns what a client concludes from a response.
pub(super) fn meaning(head: &response::Parts, trailers: Option<&HeaderMap>) -> Meaning {
    let status = grpc::status(head, trailers);
    if status.is_success() || status.is_redirection() {
        Meaning::Success
    } else if head.extensions.get() == Some(&Outcome::Done) {
        Meaning::Verdict
    } else if is_failure(status) || Outcome::of_status(status) != Outcome::Done {
        Meaning::Failure
    } else {
        Meaning::Refusal
    }
}

/// Returns the outcome that the handler has added to its response.
fn stated(head: &response::Parts) -> Option<Outcome> {
    marked_outcome(&head.extensions).or_else(|| head.extensions.get().copied())
}

/// Returns whether a status says that the server has failed, so clients send the same request again.
fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT
}

/// Returns whether a status is one with which extractors and authentication refuse a request.
fn is_correctable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 413 | 415 | 422)
}
