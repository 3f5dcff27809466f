//! The set-up for production, its checks at start-up, and its warnings.

use std::sync::atomic::Ordering::Relaxed;

use http::{StatusCode, response};

use crate::{
    layer::{IdempotencyLayer, config::Shared, fingerprinter::Fingerprinter, outcome::StatusOnly},
    observe::{self, Event},
    store::RecordId,
};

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
    /// * If an attempt succeeds without a step that an earlier one has finished, such as a refund, its transaction does not
    ///   commit, and the client gets [`NotCommitted`](crate::Rejection::NotCommitted). See
    ///   [`skip_step`](crate::Attempt::skip_step).
    /// * A task [purges](crate::Purge) expired records. Another reports [half-done work](crate::guide::recovery) that nobody
    ///   retries, which is kept for at least seven days. Both end when the layer, its clones and its services are dropped.
    /// * What can still cost a response or a second run is [logged](crate::guide::observability), such as a store in
    ///   memory or a request without a key.
    ///
    /// Your own settings take precedence, whether you make them before or after this call. So do the rules of
    /// presets such as [`webhook`](Self::webhook), and an [`Outcome`](crate::Outcome)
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
    /// Without a scope, the layer panics when it wraps a service. A router does that when you add the layer, or,
    /// for the layer of a single method, when it gets its state or its first connection.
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
             `scope_from` (axum), `actix_scope_from`, `scope_async` or `scope`, and for a `form` with `scope_cookie`. \
             If all callers share their keys, say so \
             with `.scope(|_| Some(\"everyone\".into()))`"
        );
    }

    /// Logs once that a request passes only because it has no key.
    pub(super) fn warn_of_keyless(&self, method: &str) {
        // With `guard_keyless`, only requests whose key another layer reads pass.
        if self.engine.policy.is_recommended
            && !self.config.guard_keyless
            && !self.warnings.keyless.load(Relaxed)
            && self.config.methods.iter().any(|guarded| guarded == method)
            && !self.warnings.keyless.swap(true, Relaxed)
        {
            observe::emit(&Event::KeylessPassed);
        }
    }

    /// Warns of a duplicate that gets 409, unless none is meant to wait.
    pub(super) fn warn_of_in_flight(&self, id: &RecordId) {
        if self.engine.policy.is_recommended && self.engine.policy.max_waiters() > 0 {
            self.warnings.in_flight.emit(&Event::WaitedInVain(id));
        }
    }

    /// Warns of a response that no retry can get. Nobody expects a replay of switched protocols, or of a marked response.
    pub(super) fn warn_of_only_status(&self, id: &RecordId, head: &response::Parts) {
        let is_expected = head.status == StatusCode::SWITCHING_PROTOCOLS || StatusOnly::is_in(&head.extensions);
        if self.engine.policy.is_recommended && !is_expected {
            self.warnings.only_status.emit(&Event::OnlyStatusStored(id));
        }
    }
}
