//! Runs the closure that a handler passes to `Attempt::step`, `commit` or `decide`.
//!
//! The closure's future is called the *work*. Simply awaiting it would leave two questions open:
//!
//! * **Did it return?** A timeout may drop the future in the middle of a charge, and then nobody knows whether the card
//!   was charged. A [`WorkGuard`] reports how the work has ended, even after a drop or a panic. It reports to the
//!   *journal*, the in-memory list of the handler's calls.
//! * **What did it use?** The closure may call further steps, or write in a transaction that belongs to the handler. No
//!   argument shows that. So [`Scoped`] sets task-locals during each poll, which that code finds.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use super::{
    call::Call,
    enclosing::{ENCLOSING, EnclosingCall, InnerCalls},
};
use crate::{
    run::{
        journal::WorkEnd,
        rules::step_error::{Failure, StepError},
        state::transaction_watch::{Part, Watch},
    },
    store::{
        monitor::Use,
        steps::{Flag, name_hash},
    },
};

/// Shows the work of a call as running in the journal, until this guard is dropped.
///
/// The drop reports the work as cancelled, with an unknown outcome, unless it was [marked as
/// returned](Self::mark_returned). The drop locks the journal, so never drop the guard while you hold that lock.
pub(super) struct WorkGuard<'a> {
    pub(super) call: &'a Call<'a>,
    work_end: WorkEnd,
}

/// The context in which the work of a call is polled.
pub(super) struct Scope<'a> {
    /// The value of [`ENCLOSING`] for the work.
    enclosing: Arc<EnclosingCall>,
    /// Notices which transaction the work uses. A decision only reads, so it has no watch.
    watch: Option<Watch<'a>>,
}

/// A future that polls the work of a call inside its [`Scope`], and drops it there too.
pub(super) struct Scoped<'a, F> {
    /// The work is boxed, because each enclosing future would otherwise contain a copy. It is `Some` until the drop.
    work: Option<Pin<Box<F>>>,
    scope: Scope<'a>,
}

/// The output of [`Scoped`].
pub(super) struct WorkOutput<T> {
    /// What the work has returned.
    pub(super) result: T,
    /// Whether the work has used a transaction that commits with a handler's response, and whether it was allowed to.
    pub(super) transaction_use: Use,
}

impl<'a> WorkGuard<'a> {
    /// Creates the guard for a call whose work the journal has just marked as running.
    pub(super) fn new(call: &'a Call<'a>) -> Self {
        Self { call, work_end: WorkEnd::Cancelled }
    }

    /// Makes the work count as returned when this guard is dropped.
    pub(super) fn mark_returned(&mut self) {
        self.work_end = WorkEnd::Returned;
    }

    /// Makes the work count as cancelled when this guard is dropped, even if it was marked as returned before.
    pub(super) fn mark_outcome_unknown(&mut self) {
        self.work_end = WorkEnd::Cancelled;
    }

    /// Ends the work, and then ends its call with the error that the work has returned.
    pub(super) fn pass_on<E>(mut self, error: E) -> StepError<E> {
        let call = self.call;
        self.mark_returned();
        drop(self);
        call.pass_on(error)
    }

    /// Ends the work, and then ends its call with a failure of the engine.
    pub(super) fn fail<E>(self, failure: Failure) -> StepError<E> {
        let call = self.call;
        drop(self);
        call.fail(failure)
    }
}

impl Drop for WorkGuard<'_> {
    fn drop(&mut self) {
        let Call { run, name, .. } = self.call;
        let has_begun_transaction = run.has_begun_transaction();

        let mut journal = run.journal();
        // The call ends without a result, and the handler has a transaction. If that transaction began after the
        // failure, it could be a reaction to it. It began before, and the flag `Concurrent` records that.
        if has_begun_transaction && !journal.is_finished(name) {
            journal.flag(name, Flag::Concurrent);
        }
        journal.end(name, self.work_end);
    }
}

impl<'a> Call<'a> {
    /// Starts to watch which transaction the work of this call uses.
    pub(super) fn start_watch(&self, part: Part) -> Watch<'a> {
        Watch::new(part, self.run.monitor.as_ref())
    }

    /// Creates the scope for the work of this call. `inner_calls` says whether that work may make calls of its own.
    pub(super) fn create_scope(&self, watch: Option<Watch<'a>>, inner_calls: InnerCalls) -> Scope<'a> {
        let outer = EnclosingCall::innermost();
        let is_in_commit = outer.as_ref().is_some_and(|outer| outer.is_in_commit);
        let is_decision_in_step = self.is_decision() && self.is_in_step;

        let enclosing = EnclosingCall {
            run: Arc::clone(self.run),
            name_hash: name_hash(self.name),
            is_item: self.called.is_item,
            is_in_commit: self.is_commit() || is_in_commit,
            is_in_step: self.is_step() || is_decision_in_step,
            inner_calls,
            outer,
        };
        Scope { enclosing: Arc::new(enclosing), watch }
    }
}

impl<'a, F> Scoped<'a, F> {
    pub(super) fn new(work: Pin<Box<F>>, scope: Scope<'a>) -> Self {
        Self { work: Some(work), scope }
    }
}

impl<F: Future> Future for Scoped<'_, F> {
    type Output = WorkOutput<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { work: Some(work), scope } = self.get_mut() else { unreachable!("only the drop takes the work") };
        scope.poll(work.as_mut(), cx)
    }
}

impl<F> Drop for Scoped<'_, F> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            self.scope.drop_inside(work);
        }
    }
}

// These methods take trait objects, so that applications do not compile them again for each closure.
impl Scope<'_> {
    /// Polls the work once inside this scope.
    fn poll<T>(
        &mut self,
        mut work: Pin<&mut (dyn Future<Output = T> + '_)>,
        cx: &mut Context<'_>,
    ) -> Poll<WorkOutput<T>> {
        let mut poll = Poll::Pending;
        self.enter(&mut || poll = work.as_mut().poll(cx));

        let result = ready!(poll);
        Poll::Ready(WorkOutput { result, transaction_use: self.finish_watch() })
    }

    /// Calls `poll_work` with [`ENCLOSING`] set, and under the watch if there is one.
    fn enter(&mut self, poll_work: &mut dyn FnMut()) {
        let mut poll_enclosed = || ENCLOSING.sync_scope(Arc::clone(&self.enclosing), &mut *poll_work);
        match &mut self.watch {
            Some(watch) => watch.poll(&mut poll_enclosed),
            None => poll_enclosed(),
        }
    }

    fn finish_watch(&self) -> Use {
        self.watch.as_ref().map_or(Use::None, Watch::finish)
    }

    /// Drops the work with [`ENCLOSING`] set, so that its destructors see the same enclosing call as its polls.
    fn drop_inside(&self, work: Pin<Box<dyn Erased + '_>>) {
        // This drop can happen while the thread's locals are being destroyed, and `sync_scope` would then panic. So the
        // work moves into a future that is never polled. Tokio sets the task-local, if it can, to drop that future.
        let holder = ENCLOSING.scope(Arc::clone(&self.enclosing), async move { drop(work) });
        drop(holder);
    }
}

/// A value of any type, which can only be dropped.
trait Erased {}

impl<T> Erased for T {}
