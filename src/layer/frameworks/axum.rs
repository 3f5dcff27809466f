//! The extractors and response types for axum.

use std::convert::Infallible;

use axum::{
    body::Body,
    extract::{FromRequest, FromRequestParts, OptionalFromRequestParts, Request},
    response::{IntoResponse, IntoResponseParts, Response, ResponseParts},
};
use http::request::Parts;

use crate::{
    layer::{
        frameworks::errors::{Unguarded, attempt_or_unguarded},
        outcome::{Outcome, StatusOnly},
    },
    run::{Attempt, StepError},
};

/// Refuses a request that no [`IdempotencyLayer`](crate::IdempotencyLayer) guards: with 400 if it has no key, and with
/// 500 if it has one. A 500 means that the client did its part, but the layer is missing on this route or does not
/// guard this method.
///
/// A missing layer has no settings. So these responses ignore options such as `profile` and `rejection_response`, and
/// only the headers `Idempotency-Key` and `X-Idempotency-Key` count as keys. If every request must have a key, set
/// [`require_key`](crate::IdempotencyLayer::require_key), because its responses do follow the settings of the layer.
impl<State: Sync> FromRequestParts<State> for Attempt {
    type Rejection = Unguarded;

    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, Unguarded> {
        attempt_or_unguarded(head.extensions.get(), |name| head.headers.contains_key(name))
    }
}

/// Extracts `None` if the request has no key, or if no [`IdempotencyLayer`](crate::IdempotencyLayer) guards the route.
impl<State: Sync> OptionalFromRequestParts<State> for Attempt {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Option<Self>, Infallible> {
        Ok(head.extensions.get::<Self>().cloned())
    }
}

impl IntoResponse for Unguarded {
    fn into_response(self) -> Response {
        self.response().map(Body::from)
    }
}

/// Adds the outcome to the extensions of the response.
impl IntoResponseParts for Outcome {
    type Error = Infallible;

    fn into_response_parts(self, mut response: ResponseParts) -> Result<ResponseParts, Infallible> {
        response.extensions_mut().insert(self);
        Ok(response)
    }
}

/// Adds the mark to the extensions of the response.
impl IntoResponseParts for StatusOnly {
    type Error = Infallible;

    fn into_response_parts(self, mut response: ResponseParts) -> Result<ResponseParts, Infallible> {
        response.extensions_mut().insert(self);
        Ok(response)
    }
}

/// An empty response, so an outcome can end a tuple: `(StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted)`.
impl IntoResponse for Outcome {
    fn into_response(self) -> Response {
        (self, ()).into_response()
    }
}

/// If the step itself failed, this is the response of your own error, and it decides what a retry gets as any other
/// response does. All other errors mark the run as interrupted. Their status is 503 if a retry can help, and 500
/// otherwise.
impl<E: IntoResponse> IntoResponse for StepError<E> {
    fn into_response(self) -> Response {
        match self {
            Self::Failed(error) => error.into_response(),
            error => error.interruption().map(Body::from),
        }
    }
}

/// Frees the key if the inner extractor refuses the request, so the client can send a corrected request with the same
/// key.
///
/// A [`recommended`](crate::IdempotencyLayer::recommended) layer does not need it. In any other layer, the 400, 415 or 422 of
/// `Json<T>` is stored as the response for the key, and the corrected request is refused because its content is
/// different. Freeing the key is safe, because the handler has not run when an extractor refuses.
///
/// ```
/// use axum::{Json, Router, routing::post};
/// use tower_idempotency::Checked;
///
/// async fn add_rating(Checked(Json(stars)): Checked<Json<u64>>) -> String {
///     format!("rated: {stars}")
/// }
///
/// let routes: Router = Router::new().route("/ratings", post(add_rating));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Checked<E>(pub E);

impl<State: Sync, E: FromRequest<State>> FromRequest<State> for Checked<E> {
    type Rejection = (Outcome, E::Rejection);

    async fn from_request(request: Request, state: &State) -> Result<Self, Self::Rejection> {
        E::from_request(request, state).await.map(Self).map_err(|rejection| (Outcome::NothingDone, rejection))
    }
}

impl<State: Sync, E: FromRequestParts<State>> FromRequestParts<State> for Checked<E> {
    type Rejection = (Outcome, E::Rejection);

    async fn from_request_parts(head: &mut Parts, state: &State) -> Result<Self, Self::Rejection> {
        E::from_request_parts(head, state).await.map(Self).map_err(|rejection| (Outcome::NothingDone, rejection))
    }
}

/// The transaction as an extractor, and `TransactionError` as a response.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
pub(crate) mod sql {
    use std::convert::Infallible;

    use axum::{
        extract::{FromRequestParts, OptionalFromRequestParts},
        response::{IntoResponse, Response},
    };
    use http::request::Parts;
    use sqlx::Database;

    use crate::{
        run::{Attempt, NoTransaction},
        store::sql::{SqlTransaction, TransactionError},
    };

    /// Refuses a request that has no transaction with 500. This happens if the request has no key, if no layer in
    /// transactional mode guards the route, or if the store was down and the layer is set to
    /// [`Proceed`](crate::OnOutage::Proceed). With `Option<SqlTransaction<_>>` the handler gets `None` instead.
    impl<State: Sync, DB: Database> FromRequestParts<State> for SqlTransaction<DB> {
        type Rejection = NoTransaction;

        async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, NoTransaction> {
            head.extensions.get::<Attempt>().ok_or(NoTransaction)?.transaction()
        }
    }

    /// Extracts `None` if the request has no transaction.
    impl<State: Sync, DB: Database> OptionalFromRequestParts<State> for SqlTransaction<DB> {
        type Rejection = Infallible;

        async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Option<Self>, Infallible> {
            Ok(head.extensions.get::<Attempt>().and_then(|attempt| attempt.transaction().ok()))
        }
    }

    impl IntoResponse for NoTransaction {
        fn into_response(self) -> Response {
            self.response().map(Into::into)
        }
    }

    impl IntoResponse for TransactionError {
        fn into_response(self) -> Response {
            self.response().map(Into::into)
        }
    }
}
