//! The constructor of a layer, and the choice of its mode.

use std::{marker::PhantomData, sync::Arc};

use crate::{
    layer::{IdempotencyLayer, config::shared::Shared},
    options::SetUp,
    store::Store,
};

impl<S: Store> IdempotencyLayer<S> {
    /// Creates a layer that keeps its keys in this store. Each option has the default that its setter states.
    ///
    /// For production, continue with [`resumable`](Self::resumable) or [`recommended`](Self::recommended), and a [`scope`](Self::scope).
    #[must_use]
    pub fn new(store: S) -> Self {
        let store = Arc::new(store);
        Self { shared: Shared::new(Arc::clone(&store) as _, None, Some(store)), as_of: None, store: PhantomData }
    }
}

/// The two modes.
impl<S> IdempotencyLayer<S> {
    /// Declares that every effect of your handlers is in a [step](crate::Attempt::step) or a commit, so a retry can
    /// continue them at any point. It includes [`recommended`](Self::recommended), so you also have to set a scope.
    ///
    /// Such a handler reads in [`decide`](crate::Attempt::decide), calls other services in `step`, and writes in `commit`
    /// or [`commit_once`](crate::Attempt::commit_once). The layer then knows what has happened, and the handler needs no
    /// [`Outcome`](crate::Outcome):
    ///
    /// * No 5xx or 408 is stored, and any error before the first step or commit has taken effect frees the key.
    /// * If one of those calls fails, the work stays half done, whatever you respond. A response that looks final is
    ///   replaced by [`NotCommitted`](crate::Rejection::NotCommitted), and no further step or commit begins. So pass
    ///   errors on with `?`, and return a refusal, such as a declined card, as an `Ok` value. If the handler can do
    ///   without the call, say so with [`skip_step`](crate::Attempt::skip_step).
    /// * No response is stored before the attempt has come back to each step of earlier ones.
    /// * An unfinished step is not repeated once its gateway [may have forgotten its key](Self::repeat_steps_for).
    /// * A run is interrupted after 30 minutes, unless you set another [`run_timeout`](Self::run_timeout).
    /// * A step fails if it is called within a transaction, or if a SQL store has no table of receipts. The store's
    ///   `migrate_receipts` creates both of its tables.
    ///
    /// An effect outside of these calls happens again in each retry, so give handlers that have one a layer of their own.
    /// If another layer [around this one](crate::guide::layers#two-idempotency-layers) has the same store and scope, it has
    /// to be resumable too.
    ///
    /// ```
    /// # #[cfg(all(feature = "axum", feature = "memory"))] {
    /// use axum::Extension;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    /// # #[derive(Clone)]
    /// # struct User { id: u64 }
    ///
    /// let payments = IdempotencyLayer::new(MemoryStore::new())
    ///     .resumable()
    ///     .scope_from((), |Extension(user): Extension<User>| user.id);
    /// # }
    /// ```
    ///
    /// # Panics
    ///
    /// Without a scope, the layer panics when it wraps a service.
    #[must_use]
    pub fn resumable(self) -> Self {
        self.change(|options| options.run.set_up = SetUp::Resumable)
    }

    /// Sets [plain mode](crate::guide::plain) up for production. After a crash, the retry runs the whole handler again, so
    /// a handler that moves money needs [`resumable`](Self::resumable) instead. You also have to set a scope, with
    /// [`scope`](Self::scope), [`scope_async`](Self::scope_async), `scope_from` (axum) or `actix_scope_from`.
    ///
    /// It changes these defaults:
    ///
    /// * Retries are compared by their [meaning](crate::Fingerprinter::semantic), so the order of JSON members, for example,
    ///   does not matter.
    /// * A retry that arrives while the first request is running [waits](Self::wait) for its response. It waits for up
    ///   to 5 s longer than the [lease](Self::lease), so it also gets a response after a crash. At most [1,000
    ///   requests](Self::max_waiters) wait at the same time.
    /// * Once any attempt of a request has begun a [step](crate::Attempt::step), a
    ///   [receipt](crate::Attempt::commit_once) or its [transaction](Self::transactional), a 5xx or 408 is not stored.
    ///   The run counts as [interrupted](crate::Outcome::Interrupted), so the retry finishes the work. To remember this
    ///   across a crash, the layer makes one more write to the store for each step. If a handler uses none of the
    ///   three, its 500 is stored, because it may have charged the customer.
    /// * Until a run has begun one of the three, the statuses 400, 401, 403, 413, 415 and 422 are not stored. In the
    ///   first attempt they free the key, so the client can send a corrected request. After a step, they are stored
    ///   like any other response.
    /// * A retry cannot overlook what an earlier attempt did, such as a charge. Until it has come back to each step
    ///   that has begun, its errors are not final and its transactions do not commit, so the client gets
    ///   [`NotCommitted`](crate::Rejection::NotCommitted). To leave a step out on purpose, call
    ///   [`skip_step`](crate::Attempt::skip_step).
    /// * One background task [purges](crate::Purge) expired records. Another reports [half-done
    ///   work](crate::guide::recovery) that nobody retries, whose records are kept until it is finished. Both tasks
    ///   begin when the layer wraps a service or is first used within a Tokio runtime. They end when the layer, its
    ///   clones and its services are dropped. [`without_purge`](Self::without_purge) and
    ///   [`without_search`](Self::without_search) turn them off.
    /// * The layer [logs a warning](crate::guide::observability) if it notices a remaining risk of a lost response or a
    ///   second run, such as a store in memory or a request without a key.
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
    /// let comments = IdempotencyLayer::new(MemoryStore::new())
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
    /// Without a scope, the layer panics when it wraps a service. With an axum router, that happens when you add the
    /// layer. If you add it to a single method, it happens when the router gets its state or its first connection.
    // No type can require the scope, because it may be set before or after this call.
    #[must_use]
    pub fn recommended(self) -> Self {
        self.change(|options| options.run.set_up = options.run.set_up.max(SetUp::Recommended))
    }
}
