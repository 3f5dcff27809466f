//! What a response says about its request.

use http::{StatusCode, response};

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
        match response.status {
            StatusCode::TEMPORARY_REDIRECT
            | StatusCode::PERMANENT_REDIRECT
            | StatusCode::TOO_EARLY
            | StatusCode::TOO_MANY_REQUESTS
            | StatusCode::SERVICE_UNAVAILABLE => Self::NothingDone,
            _ => Self::Done,
        }
    }
}
