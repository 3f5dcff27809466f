//! The locks, atomics and tasks that the stores use.
//!
//! The tests of thread interleavings compile the crate with `cfg(shuttle)`, which replaces these items with the
//! versions of the crate `shuttle`. That crate then controls the order in which threads run.

use std::sync::{Arc, Weak};
#[cfg(not(shuttle))]
pub(crate) use std::sync::{Mutex, MutexGuard, atomic};

#[cfg(shuttle)]
pub(crate) use shuttle::{
    future::spawn,
    sync::{Mutex, MutexGuard, atomic},
};
#[cfg(not(shuttle))]
pub(crate) use tokio::spawn;

#[cfg(not(shuttle))]
pub(crate) use super::to_end;

/// Boxes the future. It ends with its caller, because shuttle has no runtime on which it could continue.
#[cfg(shuttle)]
pub(crate) fn to_end<T>(
    future: impl Future<Output = T> + Send + 'static,
) -> std::pin::Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(future)
}

/// Tells a future whether its caller is still waiting for it.
pub(crate) struct Caller(Weak<()>);

impl Caller {
    /// Returns whether the future of [`with_caller`] has been dropped.
    pub(crate) fn is_gone(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// Awaits a future that can outlive its caller, such as that of [`to_end`].
///
/// `start` creates the future, and gives it the [`Caller`] from which it learns that nobody is waiting any more.
pub(crate) async fn with_caller<F: Future + Unpin>(start: impl FnOnce(Caller) -> F) -> F::Output {
    let waiting = Arc::new(());
    let mut future = start(Caller(Arc::downgrade(&waiting)));

    // Locals are dropped in reverse order, so this one is dropped before `future`, which is only borrowed below. The
    // future then sees that its caller is gone when it continues on the runtime.
    let _waiting = waiting;
    (&mut future).await
}
