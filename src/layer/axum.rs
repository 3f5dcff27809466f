//! Support for axum: the scope from an extractor, `Attempt` as an extractor, `Outcome` as a part of a response, and `Checked` for input that can be
//! corrected.

use std::{convert::Infallible, fmt::Display, sync::Arc};

use axum::{
    body::Body,
    extract::{FromRequest, FromRequestParts, OptionalFromRequestParts, Request},
    response::{IntoResponse, IntoResponseParts, Response, ResponseParts},
};
use futures_util::future::BoxFuture;
use http::request::Parts;
use http_body_util::BodyExt;
use serde_core::de::DeserializeOwned;

use crate::{
    key::Scope,
    layer::{
        IdempotencyLayer,
        caller::{ScopeSource, erase_body},
        completer::BufferedFuture,
        failure::{Unguarded, attempt_or_unguarded},
        outcome::{Outcome, StatusOnly},
    },
    run::{Attempt, Function, StepError},
};

/// The scope and the recovery in axum.
impl<S> IdempotencyLayer<S> {
    /// Takes the [scope](Self::scope) from the extractor with which your handlers authenticate.
    ///
    /// `state` is the state of your router, or `()`. `scope` turns the extracted value into an ID of any type that
    /// implements `Display`, so user 7 has `Scope::new("7")`. If the extractor rejects a request, the client gets its
    /// rejection, and no record is read or written. Use a tuple of extractors to check a permission too.
    ///
    /// The extractor runs before every run and every replay, like the function of [`scope_async`](Self::scope_async).
    /// It runs a second time if the handler takes it too. The handler sees what the first call has added to the
    /// extensions, so the extractor can cache its result there.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use axum::{
    ///     Router,
    ///     extract::FromRequestParts,
    ///     http::{StatusCode, request::Parts},
    ///     routing::post,
    /// };
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    /// # #[derive(Clone, Default)]
    /// # struct Sessions;
    /// # impl Sessions { async fn find(&self, _: &http::HeaderMap) -> Option<u64> { None } }
    ///
    /// struct User {
    ///     id: u64,
    /// }
    ///
    /// impl FromRequestParts<Sessions> for User {
    ///     type Rejection = StatusCode;
    ///
    ///     async fn from_request_parts(
    ///         head: &mut Parts,
    ///         sessions: &Sessions,
    ///     ) -> Result<Self, StatusCode> {
    ///         let id = sessions.find(&head.headers).await.ok_or(StatusCode::UNAUTHORIZED)?;
    ///         Ok(Self { id })
    ///     }
    /// }
    ///
    /// let sessions = Sessions::default();
    /// let idempotency = IdempotencyLayer::new(MemoryStore::new())
    ///     .recommended()
    ///     .scope_from(sessions.clone(), |user: User| user.id);
    /// let app: Router = Router::new()
    ///     .route("/comments", post(async |user: User| format!("added for {}", user.id)))
    ///     .route_layer(idempotency)
    ///     .with_state(sessions);
    /// # }
    /// ```
    #[must_use]
    pub fn scope_from<State, E, Id>(self, state: State, scope: impl Fn(E) -> Id + Send + Sync + 'static) -> Self
    where
        State: Send + Sync + 'static,
        E: FromRequestParts<State> + 'static,
        Id: Display,
    {
        let shared = Arc::new((state, scope));
        self.scope_source(ScopeSource::Async(Function(Arc::new(move |mut head| {
            let shared = Arc::clone(&shared);
            Box::pin(async move {
                let (state, scope) = &*shared;
                match E::from_request_parts(&mut head, state).await {
                    Ok(caller) => Ok((Scope::new(scope(caller).to_string()), head.extensions)),
                    Err(rejection) => Err(erase_body(rejection.into_response())),
                }
            })
        }))))
    }

    /// Finishes a half-done request from the value of its [decision](Attempt::decide) with this name, if its client does
    /// not retry. Pass the function that your handler calls after `decide`.
    ///
    /// The function follows the rules of a retry. Its response is judged as that of the handler, and is stored for late
    /// retries if it is final. Otherwise the function is called again later. It repeats an unfinished step only if
    /// [`on_abandoned`](Self::on_abandoned) allows that. The [guide](crate::guide::recovery) says when it runs.
    ///
    /// There is no request, so no middleware and no extractor runs for it. Take a lock or set a task-local within the
    /// function, and put what it needs for that, such as the tenant, into the decision.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use axum::{Json, http::StatusCode};
    /// use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, StepError};
    /// # async fn price_of(_: u64) -> Result<u32, StatusCode> { Ok(1999) }
    /// # async fn charge(_: String, _: u32) -> Result<String, StatusCode> { Ok("ch_1".into()) }
    ///
    /// type Reply = Result<String, StepError<StatusCode>>;
    ///
    /// async fn buy(attempt: Attempt, Json(show): Json<u64>) -> Reply {
    ///     let cents = attempt.decide("ticket", || price_of(show)).await?;
    ///     fulfil(attempt, cents).await
    /// }
    ///
    /// async fn fulfil(attempt: Attempt, cents: u32) -> Reply {
    ///     attempt.step("charge", |key| charge(key, cents)).await
    /// }
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).resumable();
    /// let layer = layer.recover_from("ticket", fulfil);
    /// # }
    /// ```
    ///
    /// Call this once for each kind of request. The name marks the records that the function gets, so keep it the same
    /// in all versions of your service, and give each kind of request in the store its own.
    ///
    /// A request [without a key](Self::guard_keyless) is reported but never finished in this way, because its client has
    /// probably sent it again.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn recover_from<D, F>(
        self,
        decision: &str,
        function: impl FnOnce(Attempt, D) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        D: DeserializeOwned + Send + 'static,
        F: Future<Output: IntoResponse> + Send + 'static,
    {
        self.recover_from_decision(decision, move |attempt, decision| {
            buffer(Box::pin(async move { function(attempt, decision).await.into_response() }))
        })
    }
}

/// Awaits a response and its whole body.
fn buffer(response: BoxFuture<'static, Response>) -> BufferedFuture {
    Box::pin(async move {
        let (head, body) = response.await.into_parts();
        let body = body.collect().await?;
        let trailers = body.trailers().cloned();
        Ok((Response::from_parts(head, body.to_bytes()), trailers))
    })
}

/// Refuses a request that no [`IdempotencyLayer`] guards: with 400 if it has no key, and with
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

/// Extracts `None` if the request has no key, or if no [`IdempotencyLayer`] guards the route.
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
/// A [`recommended`](IdempotencyLayer::recommended) layer does not need it. In any other layer, the 400, 415 or 422 of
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
