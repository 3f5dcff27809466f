//! The methods for actix-web: the scope from its requests, the recovery with its responses, and its shutdown.

use std::{
    fmt::Display,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use actix_web::{Error, FromRequest, HttpRequest, HttpResponse};
use futures_util::future::FutureExt;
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

/// The scope in [actix-web](crate::guide::actix).
impl<S: Store> IdempotencyLayer<S> {
    /// Takes the [scope](Self::scope) from the extractor with which your handlers authenticate.
    ///
    /// `scope` turns the extracted value into an ID of any type that implements `Display`, so user 7 has
    /// `Scope::new("7")`. If the extractor fails, the client gets its error, and no record is read or written. Use a
    /// tuple of extractors to check a permission too.
    ///
    /// The extractor runs before every run and every replay, like the function of [`scope_async`](Self::scope_async).
    /// It runs a second time if the handler takes it too. The first call sees no body, and only the application data
    /// and path parameters that exist where you call `wrap`.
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
    /// The layer panics if you use it outside of actix-web.
    #[must_use]
    pub fn actix_scope_from<E, Id>(self, scope: impl Fn(E) -> Id + Send + Sync + 'static) -> Self
    where
        E: FromRequest + 'static,
        Id: Display,
    {
        let scope = Arc::new(scope);
        self.scope_source(ScopeSource::ActixExtractor(Function(Arc::new(move |request| {
            let (caller, scope) = (E::extract(request), Arc::clone(&scope));
            async move { Ok(Scope::new(scope(caller.await.map_err(Into::into)?).to_string())) }.boxed_local()
        }))))
    }

    /// Sets the owner of a key as [`scope`](Self::scope) does, from actix-web's own request and its extensions.
    ///
    /// Other frameworks have no such request. If you use the layer with one of them, it refuses each guarded request
    /// with 401.
    #[must_use]
    pub fn actix_scope(self, scope: impl Fn(&HttpRequest) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.scope_source(ScopeSource::ActixRequest(Function(Arc::new(scope))))
    }
}

/// The recovery in [actix-web](crate::guide::actix).
impl<S> IdempotencyLayer<S> {
    /// Finishes a half-done request from the value of its [decision](Attempt::decide) with this name, if its client does
    /// not retry. Pass the function that your handler calls after `decide`. Its future need not be `Send`.
    ///
    /// The function follows the rules of a retry. Its response is judged as that of the handler, and is stored for late
    /// retries if it is final. Otherwise the function is called again later. It repeats an unfinished step only if
    /// [`on_abandoned`](Self::on_abandoned) allows that. The [guide](crate::guide::recovery) has the rules for the name,
    /// and says when it runs.
    ///
    /// There is no request, so no middleware and no extractor runs for it. Take a lock or set a task-local within the
    /// function, and put what it needs for that, such as the tenant, into the decision.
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
        self.add_recovery(from_decision(decision, move |attempt, decision| {
            run_locally(Box::new(move || {
                Box::pin(async move { function(attempt, decision).await.map_err(Into::into) })
            }))
        }))
    }
}

/// Shutting down [actix-web](crate::guide::actix).
impl<S: Store> IdempotencyLayer<S> {
    /// Refuses all further guarded requests of actix-web with 503 ([`TooManyRuns`](crate::Rejection::TooManyRuns)), and
    /// then waits as [`drain`](Self::drain) does. Returns how many runs are left.
    ///
    /// Await it **before** you stop the server, because a worker ends with its last connection, and drops the runs
    /// whose client has disconnected.
    ///
    /// # Cancel safety
    ///
    /// The layer and its clones keep refusing requests, even if the future is dropped.
    #[must_use = "what is left is lost when the server stops"]
    pub fn actix_shutdown(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.drain(deadline)
    }
}
