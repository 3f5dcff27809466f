//! The marks with which a handler says what its response means.

use http::{Extensions, StatusCode, response};

use crate::{deprecated::names::deprecated_outcome, run::FinalWrite};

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
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was completed, successfully or not. The response is stored, and retries get it.
    ///
    /// In [transactional mode](crate::IdempotencyLayer::transactional), a response that carries this mark also commits the
    /// handler's writes, even if it is an error.
    Done,
    /// Nothing was done. The key is free, also for a corrected request, and a retry runs as attempt 1.
    ///
    /// Use it only if nothing happened, because the retry does not learn of this run. If a [step](crate::Attempt::step)
    /// has finished or an earlier run was interrupted, this run counts as interrupted instead. In a
    /// [resumable](crate::IdempotencyLayer::resumable) layer, only the steps and commits count, and a step counts as soon
    /// as it has begun. If its call has sent nothing, say so with [`retract_step`](crate::Attempt::retract_step).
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
    pub(super) fn unstored(self) -> Option<FinalWrite> {
        match self {
            Self::Done => None,
            Self::NothingDone => Some(FinalWrite::Release),
            Self::Interrupted => Some(FinalWrite::Abandon),
        }
    }

    pub(super) fn of_status(status: StatusCode) -> Self {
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
pub(super) struct LayerDefault(pub(super) Outcome);

/// Returns the outcome that the handler has added to its response.
pub(super) fn stated(head: &response::Parts) -> Option<Outcome> {
    deprecated_outcome(&head.extensions).or_else(|| head.extensions.get().copied())
}

/// Returns whether a status says that the server has failed, so clients send the same request again.
pub(super) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT
}
