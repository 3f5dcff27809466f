//! The set-up for production, and the checks at start-up.

use crate::layer::{IdempotencyLayer, config::Shared, fingerprinter::Fingerprinter};

impl<S> IdempotencyLayer<S> {
    /// Sets the layer up for production. It needs a scope, from `scope_from` (axum), `actix_scope_from`,
    /// [`scope_async`](Self::scope_async) or [`scope`](Self::scope).
    ///
    /// * Retries are compared by their [meaning](Fingerprinter::semantic).
    /// * A duplicate [waits](Self::wait) for the first response, for 5 s longer than the [lease](Self::lease), so it
    ///   outlasts a crash. At most [1,000 requests](Self::max_waiters) wait at the same time.
    /// * Once a key has begun a [step](crate::Attempt::step), a [receipt](crate::Attempt::commit_once) or its
    ///   [transaction](Self::transactional), a 5xx or 408 is an [interruption](crate::Outcome::Interrupted), so the
    ///   retry finishes the work. A handler that uses none of them keeps its stored 500, because it may have charged.
    ///   To remember this across a crash, the first step of a key costs one more write.
    /// * Until a run has begun one of them, 400, 401, 403, 413, 415 and 422 are not stored. In the first attempt they
    ///   free the key, so a corrected request runs. After a step they are final.
    /// * A task [purges](crate::Purge) expired records. It ends when the layer, its clones and its services are dropped.
    ///
    /// Your own settings take precedence, whether you make them before or after this call. So do the rules of
    /// [`webhook`](Self::webhook) and [`agentic_commerce`](Self::agentic_commerce), and an [`Outcome`](crate::Outcome)
    /// in a response.
    ///
    /// ```
    /// # #[cfg(all(feature = "axum", feature = "memory"))] {
    /// use axum::Extension;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore, Scope};
    /// # #[derive(Clone)]
    /// # struct User { id: u64 }
    ///
    /// let payments = IdempotencyLayer::new(MemoryStore::new())
    ///     .recommended()
    ///     .scope_from((), |Extension(user): Extension<User>| user.id);
    ///
    /// // All callers share their keys, and can get each other's responses.
    /// let internal = IdempotencyLayer::new(MemoryStore::new())
    ///     .recommended()
    ///     .scope(|_| Some(Scope::new("everyone")));
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// Without a scope, the layer panics when you add it to a router or wrap a service in it.
    #[must_use]
    pub fn recommended(mut self) -> Self {
        self.engine_mut().recommend();
        self.set(|config| {
            if !config.has_own_fingerprint {
                config.fingerprint = Fingerprinter::new().semantic();
            }
        })
    }
}

impl Shared {
    #[track_caller]
    pub(super) fn check_scope(&self) {
        assert!(
            self.config.scope.is_some() || !self.engine.policy.is_recommended,
            "`IdempotencyLayer::recommended` needs a scope, which keeps the keys of your callers apart. Set it with \
             `scope_from` (axum), `actix_scope_from`, `scope_async` or `scope`. If all callers share their keys, say so \
             with `.scope(|_| Some(\"everyone\".into()))`"
        );
    }
}
