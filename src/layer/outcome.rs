//! What a response says about its request.

use http::{StatusCode, response};

use crate::{deprecated::names::marked_outcome, layer::config::Shared, observe::Event, run::Progress, store::RecordId};

/// What a response says about its request. It decides what a retry gets.
///
/// Add it to the extensions of a response, or, with the feature `axum`, return it as a part of the response. Without
/// it, the function set by [`IdempotencyLayer::outcome`](crate::IdempotencyLayer::outcome) decides, and by default
/// [`Outcome::of`].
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
///     (StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted, "the gateway did not respond in time")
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
    /// Use it only if nothing happened, because the retry does not learn of this run. If a [step](crate::Attempt::step) has
    /// finished or an earlier run was interrupted, the key counts as interrupted instead.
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
    /// // After a 502 or 504, it is not known what the gateway did. All other responses keep their default meaning.
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).outcome(|response| match response.status {
    ///     StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => Outcome::Interrupted,
    ///     _ => Outcome::of(response),
    /// });
    /// # let _ = layer;
    /// # }
    /// ```
    #[must_use]
    pub fn of(response: &response::Parts) -> Self {
        response.extensions.get::<LayerDefault>().map_or_else(|| Self::of_status(response.status), |default| default.0)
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

/// In the extensions of a response while the user's outcome function looks at it.
#[derive(Clone)]
struct LayerDefault(Outcome);

impl Shared {
    /// Returns what a response says about its request: the word of the handler, the outcome function, or the default.
    pub(super) fn outcome_of(&self, head: &mut response::Parts, progress: Progress) -> Outcome {
        if let Some(outcome) = stated(head) {
            return outcome;
        }
        let default = self.default_outcome(head.status, progress);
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
            _ if is_recommended && is_failure(status) && progress.has_begun() => Outcome::Interrupted,
            // Only the handler can know that it did nothing.
            Outcome::Done if !self.config.preset.is_final(status) => Outcome::Interrupted,
            // A preset says which errors its senders expect again.
            Outcome::Done if is_recommended && self.config.preset.is_none() && is_correctable(status) => {
                if progress.this_run { Outcome::Done } else { Outcome::NothingDone }
            }
            outcome => outcome,
        }
    }

    /// Warns of a stored response that its handler probably did not mean to be final.
    pub(super) fn warn_of_stored(&self, id: &RecordId, head: &response::Parts, progress: Progress) {
        if head.status.as_u16() < 400 || stated(head).is_some() {
            return;
        }
        if progress.has_finished_steps {
            self.warnings.error_over_steps.emit(&Event::ErrorStoredOverSteps(id, head.status));
        }
        if matches!(head.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.warnings.denial.emit(&Event::DenialStored(id, head.status));
        }
    }
}

/// Returns the outcome that the handler has added to its response.
pub(super) fn stated(head: &response::Parts) -> Option<Outcome> {
    marked_outcome(&head.extensions).or_else(|| head.extensions.get().copied())
}

/// Returns whether a status says that the server has failed, so clients send the same request again.
pub(super) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT
}

/// Returns whether a status is one with which extractors and authentication refuse a request.
fn is_correctable(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 401 | 403 | 413 | 415 | 422)
}
