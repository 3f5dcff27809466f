//! What the work can see of its run.

use std::{fmt, sync::Arc};

use http::Extensions;

use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, Scope},
    run::{engine::Engine, ownership::Ownership},
    store::{RecordId, Token, TransactionMonitor},
};

/// The current run of a request or job. It has the key, the scope and the attempt number, and it runs steps and
/// receipts.
///
/// The layer adds it to the extensions of each guarded request. In axum and actix-web it is also an extractor; take
/// `Option<Attempt>` where the key is optional. [`Once`](crate::Once) passes it to its work.
///
/// Read in [`decide`](Self::decide), call your payment gateway in a [`step`](Self::step), and write in `commit` or
/// [`commit_once`](Self::commit_once). If an earlier run was [interrupted](Self::is_rerun), whatever it has finished in
/// this way does not run again. The [guide](crate::guide::handlers) shows a whole handler.
///
/// ```
/// use http::Request;
/// use tower_idempotency::Attempt;
///
/// async fn charge<B>(request: Request<B>) {
///     if let Some(attempt) = request.extensions().get::<Attempt>() {
///         if attempt.is_rerun() {
///             // An earlier run was interrupted, and may have taken effect.
///         }
///     }
/// }
/// ```
#[derive(Clone)]
pub struct Attempt {
    pub(crate) id: RecordId,
    pub(crate) number: u32,
    /// What the store has added for the handler's transaction.
    pub(crate) transaction: Extensions,
    /// Distinguishes the request from others with the same key.
    pub(crate) fingerprint: Fingerprint,
    /// `None` if this run has no record.
    pub(crate) run: Option<Arc<Ownership>>,
    /// Whether its steps fail, because it has no record and so could not commit what they do.
    pub(crate) refuses_steps: bool,
}

impl Attempt {
    /// Describes a run without a record.
    pub(super) fn unprotected(engine: &Engine, id: &RecordId, fingerprint: Fingerprint) -> Self {
        let refuses_steps = engine.policy.enforces_shape && engine.sample_receipt(id, Token::random()).is_some();
        Self { id: id.clone(), number: 1, transaction: Extensions::new(), fingerprint, run: None, refuses_steps }
    }

    /// Returns an option of an inner engine that would not hold if this run did its work.
    pub(crate) fn overrides(&self, inner: &Engine) -> Option<&'static str> {
        inner.policy.overridden_by(&self.run.as_ref()?.engine.policy)
    }

    /// Returns the key that the client sent, or the random one of
    /// [`guard_keyless`](crate::IdempotencyLayer::guard_keyless).
    #[must_use]
    pub fn key(&self) -> &IdempotencyKey {
        self.id.key()
    }

    /// Returns the scope of the key, which is empty if the layer sets no scope.
    #[must_use]
    pub fn scope(&self) -> &Scope {
        self.id.scope()
    }

    /// Returns the number of this attempt: 1 for the first run of a key, and one more after each interrupted run.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Returns the transaction of this run, such as a `PostgresTransaction`. Each type of store has its own type. With
    /// the feature `axum` it is also an extractor.
    ///
    /// ```
    /// # #[cfg(feature = "sqlite")] {
    /// use tower_idempotency::{Attempt, SqliteTransaction};
    ///
    /// async fn charge(attempt: Attempt) -> Result<(), Box<dyn std::error::Error>> {
    ///     let mut tx = attempt.transaction::<SqliteTransaction>()?.begin().await?;
    ///     sqlx::query("insert into charges default values").execute(&mut *tx).await?;
    ///     Ok(())
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the layer is not [`transactional`](crate::IdempotencyLayer::transactional), if its store has another
    /// type of transaction, or if this run has [no record](Self::is_protected).
    pub fn transaction<T: Clone + Send + Sync + 'static>(&self) -> Result<T, NoTransaction> {
        self.transaction.get().inspect(|monitor| TransactionMonitor::record_access(monitor));
        self.transaction.get().cloned().ok_or(NoTransaction)
    }

    /// Returns whether this run has a record in the store, which is nearly always the case.
    ///
    /// It has none if the store was down and the layer is set to [`Proceed`](crate::OnOutage::Proceed). Then the same
    /// key may run more than once, and the attempt number means nothing.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.run.is_some()
    }

    /// Returns whether an earlier run of this key was interrupted. That run may have taken effect.
    ///
    /// This relies on what the store remembers. `MemoryStore` forgets all keys when the process restarts, so a retry
    /// after a restart runs as attempt 1.
    #[must_use]
    pub fn is_rerun(&self) -> bool {
        self.number > 1
    }
}

// The engine is built to survive a panic of the work or of the store.
impl std::panic::UnwindSafe for Attempt {}
impl std::panic::RefUnwindSafe for Attempt {}

/// Omits the token.
impl fmt::Debug for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Attempt")
            .field("id", &self.id)
            .field("number", &self.number)
            .field("protected", &self.is_protected())
            .finish()
    }
}

/// The error for a run that has no transaction. [`Attempt::transaction`] returns it, and so does a transaction that is
/// used as an extractor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoTransaction;

impl fmt::Display for NoTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "this run has no transaction; create the layer with `IdempotencyLayer::transactional`, and ask for the type of \
             transaction of its store",
        )
    }
}

impl std::error::Error for NoTransaction {}
