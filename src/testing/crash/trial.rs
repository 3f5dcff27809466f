//! What users give to a crash test: a function `send` that sends the request, and a check of its side effects.
//!
//! A trial boxes both, so that the rest of the test does not depend on their types. [`Process`](super::Process) calls
//! `send` for each try of the client. The check runs afterwards, and its panic becomes a [`Harm`] for the report.

use std::{
    any::Any,
    fmt,
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
};

use futures_util::FutureExt;

use super::report::Harm;

/// A boxed future that need not be `Send`.
type LocalFuture<T> = Pin<Box<dyn Future<Output = T>>>;

/// The functions that send the request to each version of the handler.
///
/// `S` is a `dyn Fn`. It is a parameter because only an [`AsyncTrial`] needs functions that are `Send`.
pub(super) struct Versions<S: ?Sized> {
    /// Sends the request to the version that crashes.
    pub(super) first: Box<S>,
    /// Sends the request to the version that is deployed after the crash. Without it, `first` gets the retries too.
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

    /// Uses this function for every retry after the crash, to [test a deployment](super#test-a-deployment). Both
    /// versions must use the same store.
    #[must_use]
    pub fn retry_with<F: Future<Output = bool> + 'static>(mut self, send: impl Fn() -> F + 'static) -> Self {
        self.versions.next = Some(Box::new(move || Box::pin(send())));
        self
    }

    /// Runs the user's check, and catches its panic.
    pub(super) fn check(&self) -> Result<(), Harm> {
        catch_unwind(AssertUnwindSafe(|| (self.check)())).map_err(failed_check)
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
    /// Runs the user's check when it is awaited, and catches its panic.
    pub(super) check: LocalFuture<Result<(), Harm>>,
}

impl AsyncTrial {
    /// Creates a trial like [`Trial::new`]. `send` runs in the simulated process, and `check` runs on your runtime.
    #[must_use]
    pub fn new<F: Future<Output = bool> + 'static>(
        send: impl Fn() -> F + Send + 'static,
        check: impl AsyncFnOnce() + 'static,
    ) -> Self {
        // `check` is called inside the future, so it starts only after the client's last try.
        let caught = AssertUnwindSafe(async move { check().await }).catch_unwind();
        Self {
            versions: Versions { first: Box::new(move || Box::pin(send())), next: None },
            check: Box::pin(async { caught.await.map_err(failed_check) }),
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

/// Turns the panic of a check into a harm with the panic's message.
fn failed_check(panic: Box<dyn Any + Send>) -> Harm {
    // The payload of `panic!` is a `String` if the message has arguments, and a `&str` otherwise.
    let message = if let Some(text) = panic.downcast_ref::<String>() {
        text.as_str()
    } else if let Some(text) = panic.downcast_ref::<&str>() {
        text
    } else {
        "the check failed"
    };
    Harm::FailedCheck(message.to_owned())
}
