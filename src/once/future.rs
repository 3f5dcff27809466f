//! The future of one `Once` call, which erases the types of the user's work and restores them afterwards.
//!
//! Applications compile generic code again for each type of work, so this module is only a thin wrapper. It boxes the
//! work's result and error as [`AnyValue`], and leaves everything else to `job`, which is not generic.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use serde_core::{Serialize, de::DeserializeOwned};

use super::{
    error::{DetailedError, OnceError},
    job::{AnyValue, Job, Running},
    ran::Ran,
};
use crate::{
    fingerprint::Fingerprint,
    key::KeyError,
    run::{Attempt, Encoded, EngineHandle},
    store::RecordId,
};

/// Why the downcast of an [`AnyValue`] cannot fail.
const SAME_TYPE: &str = "a job returns the values of its own work and its own decoder";

/// The future returned by [`OnceKey::run`](crate::OnceKey::run).
#[must_use = "the work does not run until you await this future"]
pub struct OnceFuture<T: 'static, E: 'static> {
    running: Running,
    /// The types to which the erased result and error are restored. The future owns neither.
    output: PhantomData<fn() -> (T, E)>,
}

impl<T, E> OnceFuture<T, E> {
    /// Declares which of the work's errors mean that it had no side effect. In plain mode, every other error counts as
    /// an interruption.
    ///
    /// If attempt 1 returns one of these errors, the key is released, and the next run is attempt 1 again. A step that
    /// has finished or was cancelled prevents the release. In [resumable](crate::Once::resumable) work, any started
    /// step prevents it, unless you [retract](Attempt::retract_step) that step.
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
        let erased_test = move |error: &AnyValue| error.downcast_ref::<E>().is_some_and(&test);
        self.running.nothing_done_if(Box::new(erased_test));
        self
    }

    /// Awaits the result, and adds details to an error: the retry delay, the attempt number and the store's error.
    ///
    /// # Errors
    ///
    /// See [`OnceError`].
    pub async fn detailed(self) -> Result<Ran<T>, DetailedError<E>> {
        restore_types(self.running.await)
    }

    /// Creates the future of a call that does `work`. If `id` is an error, the future rejects the call instead.
    pub(super) fn new<W, F>(
        engine: Arc<EngineHandle>,
        id: Result<RecordId, KeyError>,
        fingerprint: Fingerprint,
        work: W,
    ) -> Self
    where
        T: Serialize + DeserializeOwned + Send,
        E: Send,
        W: FnOnce(Attempt) -> F + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let job = Job {
            work: Box::new(|attempt| Box::pin(async move { erase_types(work(attempt).await) })),
            encode: |result| Encoded::of::<T>(result.downcast_ref().expect(SAME_TYPE)),
            decode: |json| Ok(Box::new(serde_json::from_slice::<T>(json)?)),
        };
        Self { running: Running::new(engine, id, fingerprint, job), output: PhantomData }
    }
}

impl<T, E> Future for OnceFuture<T, E> {
    type Output = Result<Ran<T>, OnceError<E>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let output = ready!(Pin::new(&mut self.running).poll(cx));
        Poll::Ready(restore_types(output).map_err(|detailed| detailed.error))
    }
}

impl<T, E> fmt::Debug for OnceFuture<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnceFuture")
    }
}

/// Boxes the result or the error of the user's work.
fn erase_types<T: Send + 'static, E: Send + 'static>(result: Result<T, E>) -> Result<AnyValue, AnyValue> {
    match result {
        Ok(value) => Ok(Box::new(value)),
        Err(error) => Err(Box::new(error)),
    }
}

/// Unboxes the result or the error in the output of a job.
fn restore_types<T: 'static, E: 'static>(
    output: Result<Ran<AnyValue>, DetailedError<AnyValue>>,
) -> Result<Ran<T>, DetailedError<E>> {
    match output {
        Ok(Ran::Now(value)) => Ok(Ran::Now(downcast(value))),
        Ok(Ran::Earlier(value)) => Ok(Ran::Earlier(downcast(value))),
        Err(DetailedError { error, retry_after, attempt, cause }) => {
            let error = match error {
                OnceError::Failed(error) => OnceError::Failed(downcast(error)),
                OnceError::Refused(rejection) => OnceError::Refused(rejection),
                OnceError::Unreadable { json, error } => OnceError::Unreadable { json, error },
            };
            Err(DetailedError { error, retry_after, attempt, cause })
        }
    }
}

fn downcast<T: 'static>(value: AnyValue) -> T {
    *value.downcast().expect(SAME_TYPE)
}
