//! The setters that take an extractor or a response type of axum.

use std::{fmt::Display, sync::Arc};

use axum::{
    extract::FromRequestParts,
    response::{IntoResponse, Response},
};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use serde_core::de::DeserializeOwned;

use crate::{
    key::Scope,
    layer::{
        IdempotencyLayer,
        recovery::decision::{BufferedFuture, from_decision},
        request::scope::{ScopeSource, erase_body},
    },
    run::{Attempt, Function},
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
        self.add_recovery(from_decision(decision, move |attempt, decision| {
            buffer(Box::pin(async move { function(attempt, decision).await.into_response() }))
        }))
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
