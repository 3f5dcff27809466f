//! Runs messages, jobs and other async work once for each key. See [`Once`].

use std::{
    fmt,
    future::Future,
    panic::resume_unwind,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use serde_core::{Serialize, de::DeserializeOwned};

use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, KeyError, Scope},
    observe::{self, Event},
    reject::Rejection,
    response::StoredResponse,
    run::{Attempt, Engine, Reply, Run, Start},
    store::{RecordId, Store, TransactionalStore},
    task::{Catch, MustFinish, RunToEndFuture},
};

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
/// Set options on a layer, and turn the layer into a `Once`. Options that concern only HTTP have no effect here. To
/// [settle](crate::IdempotencyLayer::settle) or [release](crate::IdempotencyLayer::release) a key, use the same layer or the program
/// `idempotency`. If you settle a key, store the result as JSON, such as `7` or `null`.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use std::time::Duration;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, OnAbandoned, Once};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new())
///     .retention(Duration::from_secs(7 * 24 * 60 * 60))
///     .on_abandoned(OnAbandoned::Refuse);
/// let once = Once::from(layer.clone());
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
    /// * `scope` keeps keys of different kinds apart. Use the name of the queue, for example, or the tenant.
    /// * `key` must be the same each time this work repeats. Use the number of the order, for example. It consists of 1
    ///   to 255 printable ASCII characters.
    pub fn key(&self, scope: impl Into<Scope>, key: impl AsRef<str>) -> OnceKey {
        let id = IdempotencyKey::new(key.as_ref()).map(|key| RecordId::new(scope.into(), key));
        OnceKey { engine: Arc::clone(&self.engine), id, fingerprint: Fingerprint::from_bytes([0; 32]) }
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
    /// not stored. Later calls then get [`NotReplayable`](Rejection::NotReplayable).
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
        let Self { engine, id, fingerprint } = self;
        let (must_finish, is_nothing) = (MustFinish::default(), Arc::new(OnceLock::new()));
        let (finishing, test) = (must_finish.clone(), Arc::clone(&is_nothing));
        let ran = async move {
            let id = id.map_err(|error| refuse(Rejection::KeyMalformed(error)))?;
            observe::identified(&id);
            let run = Run::new(&engine, id, fingerprint, finishing);
            once(run, work, |error| test.get().is_some_and(|test: &Test<E>| test(error))).await
        };
        OnceFuture { future: RunToEndFuture::new(observe::request(ran), must_finish), is_nothing }
    }
}

/// Claims the record, does the work, and keeps its result.
async fn once<T, E, W, F>(mut run: Run, work: W, is_nothing: impl Fn(&E) -> bool) -> Result<Ran<T>, OnceError<E>>
where
    T: Serialize + DeserializeOwned,
    W: FnOnce(Attempt) -> F,
    F: Future<Output = Result<T, E>>,
{
    match run.start(None, &|_| false).await {
        Start::Run { .. } => {}
        Start::Reply(reply) => return earlier(reply),
        Start::Unprotected | Start::Nested => {
            return work(Attempt::unprotected(&run.id, run.claim.fingerprint))
                .await
                .map(Ran::Now)
                .map_err(OnceError::Failed);
        }
    }
    if run.attempt > 1 {
        match run.ask(|response| StoredResponse::filtered(response, |name| name == header::CONTENT_TYPE)).await {
            Ok(None) => {}
            Ok(Some(response)) => return read(response.into_body()),
            Err(reply) => return earlier(reply),
        }
    }
    let attempt = run.attempt().await.map_err(refuse)?;
    // Nothing that the user wrote is called outside of this, so the run ends after each panic.
    let worked = async {
        match work(attempt).await {
            Ok(result) => Ok((encode(&run.engine, &run.id, &result), result)),
            Err(error) => Err((is_nothing(&error), error)),
        }
    };
    match (Catch { future: worked }).await {
        Ok(Ok((stored, result))) => {
            let ended = match run.finish(stored, |_| true).await {
                Ok(Some(stored)) => run.complete(stored).await,
                ended => ended.map(|_| ()),
            };
            ended.map_or_else(earlier, |()| Ok(Ran::Now(result)))
        }
        Ok(Err((true, error))) => {
            let _ = run.end_without_effect().await;
            Err(OnceError::Failed(error))
        }
        Ok(Err((false, error))) => {
            run.abandon().await;
            Err(OnceError::Failed(error))
        }
        Err(panic) => {
            run.abandon().await;
            resume_unwind(panic)
        }
    }
}

/// Encodes a result, or only the fact that there was one.
fn encode<T: Serialize>(engine: &Engine, id: &RecordId, result: &T) -> StoredResponse {
    match serde_json::to_vec(result) {
        Ok(json) if json.len() <= engine.policy.response_limit => {
            let mut response = Response::new(Bytes::from(json));
            response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            StoredResponse::of(&response)
        }
        _ => {
            observe::emit(&Event::ResultNotStored(id));
            StoredResponse::not_replayable(StatusCode::OK)
        }
    }
}

/// Returns the result for a caller whose work does not run.
fn earlier<T: DeserializeOwned, E>(reply: Reply) -> Result<Ran<T>, OnceError<E>> {
    match reply {
        Reply::Stored(stored) => {
            observe::set_outcome(observe::Outcome::Replayed);
            read(stored.body())
        }
        Reply::Refused(rejection) => Err(refuse(rejection)),
    }
}

fn read<T: DeserializeOwned, E>(json: Bytes) -> Result<Ran<T>, OnceError<E>> {
    serde_json::from_slice(&json).map(Ran::Earlier).map_err(|error| OnceError::Unreadable { json, error })
}

fn refuse<E>(rejection: Rejection) -> OnceError<E> {
    observe::set_outcome(observe::Outcome::Refused(rejection.name()));
    OnceError::Refused(rejection)
}

/// The result of [`OnceKey::run`], and whether its work ran now.
///
/// ```
/// use tower_idempotency::Ran;
///
/// let receipt = Ran::Earlier("receipt 7");
/// if let Ran::Now(_) = receipt {
///     println!("tell the customer");
/// }
/// assert_eq!(receipt.into_result(), "receipt 7");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ran<T> {
    /// The work ran in this call.
    Now(T),
    /// The work was done earlier. This is its result.
    Earlier(T),
}

impl<T> Ran<T> {
    /// Returns the result of the work, whenever it ran.
    #[must_use]
    pub fn into_result(self) -> T {
        match self {
            Self::Now(result) | Self::Earlier(result) => result,
        }
    }
}

/// The reason why [`OnceKey::run`] has no result.
///
/// A queue consumer can use it to decide whether it needs the message again:
///
/// ```
/// use tower_idempotency::OnceError;
///
/// /// Returns whether the queue should deliver the message again.
/// fn deliver_again<E>(error: &OnceError<E>) -> bool {
///     match error {
///         // An error of your own. You know whether another try can succeed.
///         OnceError::Failed(_) => true,
///         // Another consumer is doing the work, or the store is down.
///         OnceError::Refused(reason) if reason.retry_after().is_some() => true,
///         // A person has to look at this. For example, the key was used for another input.
///         OnceError::Refused(_) => false,
///         // The work is done, but its result cannot be read.
///         OnceError::Unreadable { .. } => false,
///     }
/// }
/// # assert!(deliver_again(&OnceError::Failed(())));
/// ```
#[derive(Debug)]
pub enum OnceError<E> {
    /// The work ran and returned this error.
    Failed(E),
    /// The call was refused, in most cases before the work ran. The most common reasons are:
    ///
    /// * [`InFlight`](Rejection::InFlight): the work is running elsewhere. Try again after
    ///   [`retry_after`](Rejection::retry_after) seconds, or let the layer [wait](crate::IdempotencyLayer::wait).
    /// * [`Mismatch`](Rejection::Mismatch): the key was used for another input.
    /// * [`OutcomeUnknown`](Rejection::OutcomeUnknown): an earlier run was interrupted, and the layer does not run it
    ///   again by itself.
    /// * [`StoreUnavailable`](Rejection::StoreUnavailable): the store is down.
    /// * [`NotReplayable`](Rejection::NotReplayable): the work was done earlier, but its result was not stored.
    /// * [`KeyMalformed`](Rejection::KeyMalformed): the key is empty, too long, or not printable ASCII.
    Refused(Rejection),
    /// The work was done earlier, but its result does not have the type that you asked for. Another version of your
    /// program may have written it. The work does not run again.
    Unreadable {
        /// The stored result.
        json: Bytes,
        /// Why it cannot be read.
        error: serde_json::Error,
    },
}

impl<E: fmt::Display> fmt::Display for OnceError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(error) => error.fmt(f),
            Self::Refused(Rejection::NotReplayable { .. }) => f.write_str(
                "the work was done earlier, but its result was too large to keep, or cannot be written as JSON",
            ),
            Self::Refused(rejection) => f.write_str(match rejection {
                Rejection::KeyMalformed(error) => return write!(f, "the work did not run, because {error}"),
                Rejection::Mismatch => "the work did not run, because its key was used for another input",
                Rejection::InFlight => "the work is still running elsewhere; try again to get its result",
                Rejection::OutcomeUnknown => {
                    "the work was not done, because an earlier run was interrupted and may have taken effect; settle its \
                     key first"
                }
                Rejection::StoreUnavailable => "the work did not run, because the store is unavailable",
                Rejection::StoreFull => "the work did not run, because the store has no room for another key",
                Rejection::TooManyRuns => "the work did not run, because too many others are running",
                Rejection::NotCommitted => {
                    "it is not known whether the work was committed; try again, and it runs only if it was not"
                }
                Rejection::RecordDamaged => {
                    "the work may have been done before, so it did not run; the record of its key cannot be read"
                }
                other => other.title(),
            }),
            Self::Unreadable { error, .. } => {
                write!(f, "the work was done earlier, but its result does not have the expected type: {error}")
            }
        }
    }
}

impl<E: fmt::Debug + fmt::Display> std::error::Error for OnceError<E> {}

type Test<E> = Box<dyn Fn(&E) -> bool + Send + Sync>;

/// The future returned by [`OnceKey::run`].
#[must_use = "nothing runs before it is awaited"]
pub struct OnceFuture<T: 'static, E: 'static> {
    future: RunToEndFuture<Result<Ran<T>, OnceError<E>>>,
    is_nothing: Arc<OnceLock<Test<E>>>,
}

impl<T, E> OnceFuture<T, E> {
    /// Says which errors of the work mean that nothing was done. After such an error in attempt 1, the key is free, and
    /// the next run is attempt 1 again, unless a step has finished.
    ///
    /// By default, each error counts as an interruption, because the work may have taken effect before it failed.
    ///
    /// ```
    /// # #[cfg(feature = "memory")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// use tower_idempotency::{MemoryStore, Once, OnceError};
    ///
    /// #[derive(Debug, PartialEq)]
    /// enum Failure { SoldOut, Timeout }
    ///
    /// let once = Once::new(MemoryStore::new());
    /// for _ in 0..2 {
    ///     let booked = once
    ///         .key("orders", "order-7001")
    ///         .run(async |attempt| {
    ///             assert_eq!(attempt.number(), 1);
    ///             Err::<u64, _>(Failure::SoldOut)
    ///         })
    ///         .nothing_done_if(|failure| *failure == Failure::SoldOut)
    ///         .await;
    ///     assert!(matches!(booked, Err(OnceError::Failed(Failure::SoldOut))));
    /// }
    /// # }
    /// # #[cfg(not(feature = "memory"))]
    /// # fn main() {}
    /// ```
    pub fn nothing_done_if(self, test: impl Fn(&E) -> bool + Send + Sync + 'static) -> Self {
        // If this is called twice, the first test counts.
        let _ = self.is_nothing.set(Box::new(test));
        self
    }
}

impl<T, E> Future for OnceFuture<T, E> {
    type Output = Result<Ran<T>, OnceError<E>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.future).poll(cx)
    }
}

impl<T, E> fmt::Debug for OnceFuture<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnceFuture")
    }
}
