//! The layer's methods for actix-web, whose requests are not those of `http` 1, and whose futures are not `Send`.
//!
//! * `actix_scope_from` and `actix_scope` say how to find a request's *scope*: the user or tenant that its idempotency
//!   key belongs to, so that nobody gets another user's response.
//! * `actix_recover_from` adds a *recovery*: a function that finishes an interrupted request if no retry arrives. It
//!   gets a *decision*, which is a value that the handler has saved earlier, such as the order.
//! * `actix_shutdown` stops new *runs* (executions of a handler), and waits for the active ones.
//!
//! The setters erase the types of the user's functions, which `layer::frameworks::actix` then calls.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use actix_web::{Error, FromRequest, HttpRequest, HttpResponse};
use serde_core::de::DeserializeOwned;

use crate::{
    key::Scope,
    layer::{
        IdempotencyLayer, frameworks::actix::run_locally, recovery::decision::from_decision,
        request::scope::ScopeSource,
    },
    run::{Attempt, Function},
    store::Store,
};

/// Scopes in [actix-web](crate::guide::actix).
impl<S: Store> IdempotencyLayer<S> {
    /// Takes the [scope](Self::scope) from the actix-web extractor that authenticates your callers.
    ///
    /// The function `scope` turns the extracted value into an ID. If the extractor fails, the client gets its error,
    /// and no record is read or written. To check a permission too, use a tuple of extractors.
    ///
    /// The layer calls the extractor for every request with a guarded method, with or without a key. In that call, the
    /// extractor sees no request body, and only the application data and path parameters that exist where you call
    /// `wrap`.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use actix_web::web::ReqData;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    /// # #[derive(Clone)]
    /// # struct User { id: u64 }
    ///
    /// let idempotency = IdempotencyLayer::new(MemoryStore::new())
    ///     .recommended()
    ///     .actix_scope_from(|user: ReqData<User>| user.id);
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// The layer panics if you apply it to a service outside of actix-web.
    #[must_use]
    pub fn actix_scope_from<E, Id>(self, scope: impl Fn(E) -> Id + Send + Sync + 'static) -> Self
    where
        E: FromRequest + 'static,
        Id: Display,
    {
        // The future of each request has to own the function, which is not `Clone`.
        let scope = Arc::new(scope);

        let source = ScopeSource::ActixExtractor(Function(Arc::new(move |request| {
            let extraction = E::extract(request);
            let scope = Arc::clone(&scope);
            Box::pin(async move {
                let caller = extraction.await.map_err(Into::into)?;
                Ok(Scope::new(scope(caller).to_string()))
            })
        })));
        self.scope_source(source)
    }

    /// Sets the [scope](Self::scope) with a function that reads actix-web's `HttpRequest`, including its extensions.
    ///
    /// The function works only in actix-web. With any other framework, the layer rejects every guarded request with
    /// 401. A [`recommended`](Self::recommended) or [`resumable`](Self::resumable) layer panics instead when you apply
    /// it.
    ///
    /// ```
    /// # use actix_web::HttpMessage;
    /// # fn example(layer: tower_idempotency::IdempotencyLayer<impl tower_idempotency::Store>) {
    /// // Your authentication middleware inserts this. `wrap` that middleware after the
    /// // layer, so that it runs first.
    /// struct UserId(u64);
    ///
    /// let layer = layer.actix_scope(|request| {
    ///     request.extensions().get().map(|UserId(id)| id.to_string().into())
    /// });
    /// # }
    /// ```
    #[must_use]
    pub fn actix_scope(self, scope: impl Fn(&HttpRequest) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.scope_source(ScopeSource::ActixRequest(Function(Arc::new(scope))))
    }
}

/// Recovery in [actix-web](crate::guide::actix).
impl<S> IdempotencyLayer<S> {
    /// Sets a [recovery](crate::guide::recovery), which finishes a partially completed request if the client does not
    /// retry.
    ///
    /// `decision` is the name that your handler passes to [`decide`](Attempt::decide). `function` is the function that
    /// your handler calls after `decide`, and it receives the saved value. Follow the [rules for a
    /// recovery](crate::guide::recovery#set-up-a-recovery).
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn actix_recover_from<D, E, F>(
        self,
        decision: &str,
        function: impl FnOnce(Attempt, D) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        D: DeserializeOwned + Send + 'static,
        E: Into<Error>,
        F: Future<Output = Result<HttpResponse, E>>,
    {
        let recovery = from_decision(decision, move |attempt, decision| {
            // The function's future is not `Send`, so `run_locally` creates it on the thread that polls it.
            run_locally(Box::new(move || {
                Box::pin(async move {
                    let result = attempt.pass_to(|attempt| function(attempt, decision)).await;
                    result.map_err(Into::into)
                })
            }))
        });
        self.add_recovery(recovery)
    }
}

/// Graceful shutdown in [actix-web](crate::guide::actix).
impl<S: Store> IdempotencyLayer<S> {
    /// Rejects new guarded requests with [503](crate::Rejection::TooManyRuns), and waits for active runs as
    /// [`drain`](Self::drain) does. Returns the number of runs that have not finished by the deadline.
    ///
    /// Await the future **before** you stop the server, because an actix-web worker that exits drops any run whose
    /// client has disconnected.
    ///
    /// # Cancel safety
    ///
    /// The layer and its clones keep rejecting requests even if the future is dropped.
    #[doc(alias = "graceful_shutdown")]
    #[must_use = "await this future and check its count: unfinished runs are interrupted when the server stops"]
    pub fn actix_shutdown(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        // The layer now rejects each request that could start a run, because the exit would interrupt it. This happens
        // at the call, even before the returned future is polled.
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.drain(deadline)
    }
}
