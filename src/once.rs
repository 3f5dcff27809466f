//! Runs messages, jobs and other async work once for each key. See [`Once`].

mod error;
mod future;
mod operate;
mod options;

use std::{fmt, sync::Arc, time::Duration};

use serde_core::{Serialize, de::DeserializeOwned};

pub use self::{
    error::{DetailedError, OnceError},
    future::{OnceFuture, Ran},
};
use crate::{
    fingerprint::{Digest, Fingerprint},
    key::{IdempotencyKey, KeyError, Scope},
    run::{Attempt, Engine, KeyStatus, Settled},
    store::{RecordId, Store, StoreError, TransactionalStore},
};

/// The start of a key that is the hash of a text. Records are stored under it.
const HASHED: &str = "~sha256:";

/// Runs async work once for each key, such as a queue message, a job, a webhook or a tool call.
///
/// It makes the same promises as [`IdempotencyLayer`](crate::IdempotencyLayer). The first [`run`](OnceKey::run) with a key does the work and
/// stores the result. Each later one returns that result without doing the work.
///
/// ```
/// # #[cfg(feature = "memory")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::io;
/// use tower_idempotency::{MemoryStore, Once, Ran};
///
/// /// Returns the number of the booking.
/// async fn book(order: &str) -> io::Result<u64> {
///     println!("booked {order}");
///     Ok(7)
/// }
///
/// let once = Once::new(MemoryStore::new());
///
/// // The queue delivers the message twice, and the order is booked once.
/// for expected in [Ran::Now(7), Ran::Earlier(7)] {
///     let (id, order) = ("message-7001", "two chairs");
///     let booked = once.key("orders", id).input(order).run(async move |_| book(order).await).await?;
///     assert_eq!(booked, expected);
/// }
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "memory"))]
/// # fn main() {}
/// ```
///
/// # Options
///
/// The options are those of the layer that do not concern HTTP. `Once::from(layer)` takes them from a layer.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use std::time::Duration;
/// use tower_idempotency::{MemoryStore, OnAbandoned, Once};
///
/// let once = Once::new(MemoryStore::new())
///     .retention(Duration::from_secs(7 * 24 * 60 * 60))
///     .on_abandoned(OnAbandoned::Refuse);
/// # let _ = once;
/// # }
/// ```
// Clones share everything.
#[derive(Debug, Clone)]
pub struct Once {
    pub(crate) engine: Arc<Engine>,
}

impl Once {
    /// Uses this store, with the default options of a layer.
    #[must_use]
    pub fn new(store: impl Store) -> Self {
        Self { engine: Arc::new(Engine::new(Arc::new(store), None)) }
    }

    /// Like [`new`](Self::new), but also commits what the work writes to the store's database. The writes and the
    /// result commit together, or neither does.
    ///
    /// The work gets its [transaction](Attempt::transaction) from its attempt. `Ok` commits it, and `Err` rolls it
    /// back.
    ///
    /// ```
    /// # #[cfg(feature = "sqlite")]
    /// # async fn consume(store: tower_idempotency::SqliteStore) -> Result<(), Box<dyn std::error::Error>> {
    /// use tower_idempotency::{Attempt, Once, SqliteTransaction};
    ///
    /// async fn book(attempt: Attempt) -> Result<i64, Box<dyn std::error::Error + Send + Sync>> {
    ///     let mut tx = attempt.transaction::<SqliteTransaction>()?.begin().await?;
    ///     let booked = sqlx::query("insert into orders (what) values ('two chairs')").execute(&mut *tx).await?;
    ///     Ok(booked.last_insert_rowid())
    /// }
    ///
    /// let once = Once::transactional(store);
    /// once.key("orders", "order-7001").run(book).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn transactional(store: impl TransactionalStore) -> Self {
        let store = Arc::new(store);
        Self { engine: Arc::new(Engine::new(Arc::clone(&store) as _, Some(store))) }
    }

    /// Names the work that should run once.
    ///
    /// * `scope` keeps keys of different kinds apart. Name the kind of work and the consumer group or caller, such as
    ///   `orders/shipping`. Never use a scope that an HTTP layer on the same store uses, because clients choose its keys.
    /// * `key` must be the same each time this work repeats. Use the number of the order, for example. It consists of 1
    ///   to 255 printable ASCII characters. For any other, use [`key_from`](Self::key_from).
    pub fn key(&self, scope: impl Into<Scope>, key: impl AsRef<str>) -> OnceKey {
        let id = IdempotencyKey::new(key.as_ref()).map(|key| RecordId::new(scope.into(), key));
        OnceKey { engine: Arc::clone(&self.engine), id, fingerprint: Fingerprint::from_bytes([0; 32]) }
    }

    /// Like [`key`](Self::key), for a number or any text that is not blank, such as `invoices/Müller 2026.pdf`.
    ///
    /// A valid key stays as it is. Any other text, and any that begins with `~sha256:`, is stored as `~sha256:` and the
    /// hexadecimal SHA-256 of its UTF-8 bytes. Unicode is not normalized.
    pub fn key_from(&self, scope: impl Into<Scope>, key: impl fmt::Display) -> OnceKey {
        let text = key.to_string();
        if text.trim().is_empty()
            || IdempotencyKey::new(&text).is_ok()
                && text.len() <= IdempotencyKey::MAX_LENGTH
                && !text.starts_with(HASHED)
        {
            return self.key(scope, text);
        }
        self.key(scope, format!("{HASHED}{}", Digest::of(text.as_bytes()).digits(64)))
    }

    /// Returns what became of a key, and runs nothing. [`OnceKey::id`] gives you the `id`. Inputs are not compared.
    ///
    /// # Errors
    ///
    /// Fails if the store does. [`StoreError::is_rejected`] if the work is done, but its result is not a `T`.
    pub async fn status<T: DeserializeOwned>(&self, id: &RecordId) -> Result<KeyStatus<T>, StoreError> {
        self.engine.status(id, |stored| serde_json::from_slice(&stored.body()).map_err(StoreError::rejected)).await
    }

    /// Stores the result of interrupted work, after you have found out what it did. Later calls get this result, so it
    /// must have the type that they expect. [`OnceKey::id`] gives you the `id`.
    ///
    /// # Errors
    ///
    /// Fails if the store does, or if the result cannot be written as JSON.
    pub async fn settle<T: Serialize + ?Sized>(&self, id: &RecordId, result: &T) -> Result<Settled, StoreError> {
        let json = serde_json::to_string(result).map_err(StoreError::rejected)?;
        self.engine.settle(id, future::stored_result(json)).await
    }

    /// Frees the key of interrupted work, after you have found out that it did nothing. The next call runs as attempt 1,
    /// **and runs finished steps again**.
    ///
    /// # Errors
    ///
    /// Fails if the store does.
    pub async fn release(&self, id: &RecordId) -> Result<Settled, StoreError> {
        self.engine.release(id).await
    }

    /// Waits until all work has ended and its results are stored, for at most `deadline`. Returns how many runs are
    /// left. See [`IdempotencyLayer::drain`](crate::IdempotencyLayer::drain).
    #[must_use = "what is left is lost when the runtime ends"]
    pub fn drain(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        let executions = Arc::clone(&self.engine.executions);
        async move { executions.drain(deadline).await }
    }
}

/// Work that should run once. [`Once::key`] returns it.
#[derive(Debug, Clone)]
#[must_use = "nothing happens before `run`"]
pub struct OnceKey {
    engine: Arc<Engine>,
    id: Result<RecordId, KeyError>,
    fingerprint: Fingerprint,
}

impl OnceKey {
    /// Returns the identity of the record, for [`Once::settle`] and [`Once::release`].
    ///
    /// # Errors
    ///
    /// Fails if the key is not valid.
    pub fn id(&self) -> Result<RecordId, KeyError> {
        self.id.clone()
    }

    /// Sets what the work depends on, such as the body of the message. If the key comes back with a different input,
    /// the work is refused. Each call adds one more input.
    ///
    /// Leave out anything that may change when the work repeats, such as the time of the delivery.
    pub fn input(mut self, input: impl AsRef<[u8]>) -> Self {
        self.fingerprint = self.fingerprint.with_input(input.as_ref());
        self
    }

    /// Does the work, or returns the earlier result if it was done before.
    ///
    /// The work gets its [`Attempt`], which tells it whether an earlier run was interrupted.
    ///
    /// The result is stored as JSON, for the [`retention`](crate::IdempotencyLayer::retention) of the layer. If it is larger
    /// than the [`response_limit`](crate::IdempotencyLayer::response_limit), or cannot be written as JSON, it is returned but
    /// not stored. Later calls then get [`NotReplayable`](crate::Rejection::NotReplayable). If its JSON cannot be read
    /// back or gives another value, this call already returns [`OnceError::Unreadable`].
    ///
    /// If the work returns an error, its run counts as interrupted, and the next one sees that it is attempt 2. If the
    /// error means that nothing was done, say so with [`nothing_done_if`](OnceFuture::nothing_done_if).
    ///
    /// # Errors
    ///
    /// See [`OnceError`].
    ///
    /// # Panics
    ///
    /// Panics outside of a Tokio runtime. If the work panics, its run counts as interrupted, and the panic continues.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while the work is running, the work continues on the runtime, and its result is stored.
    pub fn run<T, E, W, F>(self, work: W) -> OnceFuture<T, E>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Send + 'static,
        W: FnOnce(Attempt) -> F + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        OnceFuture::new(self.engine, self.id, self.fingerprint, work)
    }
}
