//! What users give to a crash test: a request and a check.

use std::{
    any::Any,
    fmt,
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
};

use futures_util::FutureExt;

use super::report::Harm;

type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The functions that send the request to each version of the handler.
pub(super) struct Versions<S: ?Sized> {
    pub(super) first: Box<S>,
    /// The version that is deployed after the crash, if it is another one.
    pub(super) next: Option<Box<S>>,
}

/// One scenario of a crash test: how the client sends its request, and what to check afterwards.
pub struct Trial {
    pub(super) versions: Versions<dyn Fn() -> LocalFuture<bool>>,
    check: Box<dyn Fn()>,
}

impl Trial {
    /// Creates a trial.
    ///
    /// `send` sends the request once, and returns whether the client accepts the response. `check` must panic if a side
    /// effect happened twice or not at all.
    #[must_use]
    pub fn new<F: Future<Output = bool> + 'static>(send: impl Fn() -> F + 'static, check: impl Fn() + 'static) -> Self {
        Self { versions: Versions { first: Box::new(move || Box::pin(send())), next: None }, check: Box::new(check) }
    }

    /// Uses this function for every retry after the crash, so that the next version of your handler finishes what the
    /// first version started. Both versions must use the same store. See [Test a deployment](super#test-a-deployment).
    #[must_use]
    pub fn retry_with<F: Future<Output = bool> + 'static>(mut self, send: impl Fn() -> F + 'static) -> Self {
        self.versions.next = Some(Box::new(move || Box::pin(send())));
        self
    }

    pub(super) fn check(&self) -> Result<(), Harm> {
        catch_unwind(AssertUnwindSafe(|| (self.check)())).map_err(message).map_err(Harm::FailedCheck)
    }
}

impl fmt::Debug for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Trial")
    }
}

/// A [`Trial`] with an async check, for [`test_async`](super::test_async).
pub struct AsyncTrial {
    pub(super) versions: Versions<dyn Fn() -> LocalFuture<bool> + Send>,
    pub(super) check: LocalFuture<Result<(), Harm>>,
}

impl AsyncTrial {
    /// Creates a trial with an async check.
    ///
    /// `send` sends the request once, and returns whether the client accepts the response. It runs in the simulated
    /// process that crashes. `check` runs on your runtime, and must panic if a side effect happened twice or not at
    /// all.
    #[must_use]
    pub fn new<F: Future<Output = bool> + 'static>(
        send: impl Fn() -> F + Send + 'static,
        check: impl AsyncFnOnce() + 'static,
    ) -> Self {
        let check = AssertUnwindSafe(async move { check().await }).catch_unwind();
        Self {
            versions: Versions { first: Box::new(move || Box::pin(send())), next: None },
            check: Box::pin(async { check.await.map_err(message).map_err(Harm::FailedCheck) }),
        }
    }

    /// Uses this function for every retry after the crash, like [`Trial::retry_with`].
    #[must_use]
    pub fn retry_with<F: Future<Output = bool> + 'static>(mut self, send: impl Fn() -> F + Send + 'static) -> Self {
        self.versions.next = Some(Box::new(move || Box::pin(send())));
        self
    }
}

impl fmt::Debug for AsyncTrial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AsyncTrial")
    }
}

fn message(panic: Box<dyn Any + Send>) -> String {
    match panic.downcast::<String>() {
        Ok(text) => *text,
        Err(panic) => panic.downcast_ref::<&str>().copied().unwrap_or("the check failed").to_owned(),
    }
}
