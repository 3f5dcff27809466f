//! The scope from actix-web's own request, or from an extractor.

use std::{fmt::Display, sync::Arc};

use actix_web::{Error, FromRequest, HttpRequest};
use futures_util::future::FutureExt;

use crate::{
    key::Scope,
    layer::{IdempotencyLayer, caller::ScopeSource, shared::Shared},
    run::Function,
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

impl Shared {
    /// Returns what a scope function for actix-web says about a request, or the application's refusal.
    pub(super) async fn actix_caller(&self, request: &HttpRequest) -> Result<Option<Scope>, Error> {
        match &self.rules.scope {
            Some(ScopeSource::ActixRequest(scope)) => Ok((scope.0)(request)),
            Some(ScopeSource::ActixExtractor(scope)) => (scope.0)(request).await.map(Some),
            _ => Ok(None),
        }
    }
}
