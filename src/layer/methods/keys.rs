//! The setters for whose key a request carries, where that key is, and whether it is required.

use std::sync::Arc;

use http::request::Parts;

use crate::{
    key::Scope,
    layer::{
        IdempotencyLayer,
        request::{key_source::KeySource, scope::ScopeSource},
    },
    run::Function,
};

/// The options for keys that most services set.
impl<S> IdempotencyLayer<S> {
    /// Sets the owner of a key, such as a tenant, an account or a user. If the function returns `None` or an empty
    /// scope, the request is refused with 401. Default: all requests share one scope, and the credentials are part of
    /// the fingerprint.
    ///
    /// Without a scope, no caller gets the response of a caller with other credentials. But if two callers use the same
    /// key, the second one is refused as a mismatch. So is a retry after a token or cookie has changed; see
    /// [`Fingerprinter`](crate::Fingerprinter). If your callers may share their keys, return the same scope for every
    /// request.
    ///
    /// Use only what your authentication has verified in a layer outside of this one, never what the client merely
    /// claims. If you authenticate in an extractor or a handler, use `scope_from` (axum), `actix_scope_from` or
    /// [`scope_async`](Self::scope_async).
    #[must_use]
    pub fn scope(self, scope: impl Fn(&Parts) -> Option<Scope> + Send + Sync + 'static) -> Self {
        self.scope_source(ScopeSource::Head(Function(Arc::new(scope))))
    }

    /// Requires a key on each request with a guarded method, and refuses the others with 400. Default: a request
    /// without a key passes through. In axum, a handler that takes an [`Attempt`](crate::Attempt) still refuses it,
    /// unless you set [`guard_keyless`](Self::guard_keyless).
    ///
    /// The layer does not know which methods a route supports. So in axum, add it to the method instead of the route.
    /// Then the router still responds to other methods with 405:
    ///
    /// ```
    /// # #[cfg(all(feature = "axum", feature = "memory"))] {
    /// use axum::{Router, routing::post};
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).require_key();
    /// let app: Router =
    ///     Router::new().route("/comments", post(async || "added").route_layer(layer));
    /// # let _ = app;
    /// # }
    /// ```
    #[must_use]
    pub fn require_key(self) -> Self {
        self.change(|options| options.require_key = true)
    }

    /// Sets where the layer finds the key, for example in a field of a JSON body. Default: none, so the key is in the
    /// [`key_headers`](Self::key_headers). If you call both setters, the last one applies.
    ///
    /// Unless the source is a header, the layer reads the body of every request with a guarded method, so the
    /// [`request_limit`](Self::request_limit) also applies to those without a key. The length and UUID rules of
    /// [`key_syntax`](Self::key_syntax) apply to every source.
    ///
    /// # Panics
    ///
    /// Panics if the source is a header that `key_headers` would refuse.
    #[must_use]
    #[track_caller]
    pub fn key_source(self, source: KeySource) -> Self {
        source.check();
        self.change(|options| options.own.set_key_source(source))
    }
}
