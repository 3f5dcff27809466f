//! Polls and drops a step's work inside the step's task-local scope.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use super::enclosing::{ENCLOSING, Enclosing};
use crate::{run::state::transaction_watch::Watch, store::monitor::Use};

/// The context in which a step's work is polled.
pub(super) struct Scope<'a> {
    /// Lets the steps within the work know that this one encloses them.
    pub(super) enclosing: Arc<Enclosing>,
    /// Tracks the work's use of a transaction. A decision has no watch.
    pub(super) watch: Option<Watch<'a>>,
}

/// Polls and drops the work within its scope. Its output also says which transaction the work has used.
pub(super) struct Scoped<'a, F> {
    /// Boxed, because each enclosing future would otherwise contain a copy. It is `Some` until the drop.
    work: Option<Pin<Box<F>>>,
    scope: Scope<'a>,
}

/// A value of any type, which is only dropped.
trait Erased {}

impl<T> Erased for T {}

impl<'a, F> Scoped<'a, F> {
    pub(super) fn new(work: Pin<Box<F>>, scope: Scope<'a>) -> Self {
        Self { work: Some(work), scope }
    }
}

impl<F: Future> Future for Scoped<'_, F> {
    type Output = (F::Output, Use);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { work: Some(work), scope } = self.get_mut() else { unreachable!("only the drop takes the work") };
        scope.poll(work.as_mut(), cx)
    }
}

impl<F> Drop for Scoped<'_, F> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.scope.drop_within(work);
        }
    }
}

impl Scope<'_> {
    fn poll<T>(&mut self, mut work: Pin<&mut (dyn Future<Output = T> + '_)>, cx: &mut Context<'_>) -> Poll<(T, Use)> {
        let mut poll = Poll::Pending;
        self.enter(&mut || poll = work.as_mut().poll(cx));
        Poll::Ready((ready!(poll), self.used()))
    }

    fn enter(&mut self, poll: &mut dyn FnMut()) {
        let mut poll = || ENCLOSING.sync_scope(Arc::clone(&self.enclosing), &mut *poll);
        match &mut self.watch {
            Some(watch) => watch.poll(&mut poll),
            None => poll(),
        }
    }

    fn used(&self) -> Use {
        self.watch.as_ref().map_or(Use::None, Watch::finish)
    }

    fn drop_within(&self, work: Pin<Box<dyn Erased + '_>>) {
        // Tokio drops a future inside its scope. `sync_scope` would panic while thread-locals are being destroyed.
        drop(ENCLOSING.scope(Arc::clone(&self.enclosing), async move { drop(work) }));
    }
}
