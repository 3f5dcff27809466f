//! What a run notices while its work is polled: the time limit, a deadlock, and writes in the transaction of another run.

use std::{
    any::Any,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::FutureExt;
use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep_until};

use super::{
    ending::Effects,
    ownership::Ownership,
    start::Run,
    steps::{RESUMABLE, TRACKED},
    watch::{Part, Watch},
};
use crate::{
    observe::Event,
    store::{
        TransactionMonitor,
        monitor::{Stall, Use},
    },
};

/// Why work has no result.
pub(crate) enum Stopped {
    TimedOut,
    Panicked(Box<dyn Any + Send>),
}

impl Run {
    /// Does the work. If it has no result, the caller has to [`stop`](Self::stop) the run.
    pub(crate) fn work<F: Future>(&self, work: F) -> impl Future<Output = Result<F::Output, Stopped>> {
        AssertUnwindSafe(self.supervise(work))
            .catch_unwind()
            .map(|caught| caught.map_err(Stopped::Panicked)?.ok_or(Stopped::TimedOut))
    }

    /// Awaits a part of the work. Returns `None` if the run has taken too long, and the caller has to abandon it.
    pub(crate) fn supervise<F: Future>(&self, work: F) -> Supervised<'_, F> {
        let run = &self.ownership;
        Supervised { work, run, watch: Watch::new(Part::Run, run.monitor.as_ref()), deadline: None }
    }
}

pin_project! {
    /// The future returned by [`Run::supervise`].
    pub(crate) struct Supervised<'a, F> {
        #[pin]
        work: F,
        run: &'a Arc<Ownership>,
        watch: Watch<'a>,
        deadline: Option<Pin<Box<Sleep>>>,
    }
}

impl<F: Future> Future for Supervised<'_, F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut this = self.project();
        let mut poll_work = |cx: &mut Context<'_>| {
            let policy = &this.run.engine.policy;
            let mut poll = || match policy.enforces_shape {
                true => RESUMABLE.sync_scope(Arc::clone(this.run), || this.work.as_mut().poll(cx)),
                false => this.work.as_mut().poll(cx),
            };
            this.watch.poll(|| match policy.mode.tracks_half_done() {
                true => TRACKED.sync_scope(Some(Arc::clone(this.run)), &mut poll),
                false => poll(),
            })
        };
        let mut poll = poll_work(cx);
        if let Some(monitor) = &this.run.monitor
            && poll.is_pending()
            && monitor.activity().stall == Stall::Asked
        {
            poll = test_for_stall(monitor, cx, poll_work);
        }
        let poll = match (poll, this.run.deadline) {
            (Poll::Pending, Some(at)) => {
                this.deadline.get_or_insert_with(|| Box::pin(sleep_until(at))).as_mut().poll(cx).map(|()| None)
            }
            (poll, _) => poll.map(Some),
        };
        match poll.is_ready().then(|| this.watch.finish()) {
            Some(Use::Foreign) => {
                this.run.journal().note_mistake(Effects::Misused);
                this.run.engine.warnings.emit(&Event::TransactionMisused(&this.run.id));
            }
            Some(Use::Unknown) => this.run.warn_of_transaction_around(None),
            _ => {}
        }
        poll
    }
}

/// Polls the work with a waker of its own. If nothing keeps or uses that waker, only the `begin` that has asked is left.
fn test_for_stall<T>(
    monitor: &TransactionMonitor,
    cx: &Context<'_>,
    poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    struct Test(Waker, AtomicBool);

    impl Wake for Test {
        fn wake(self: Arc<Self>) {
            self.1.store(true, SeqCst);
            self.0.wake_by_ref();
        }
    }

    monitor.activity().stall = Stall::Testing;
    let test = Arc::new(Test(cx.waker().clone(), AtomicBool::new(false)));
    let poll = poll(&mut Context::from_waker(&Arc::clone(&test).into()));
    monitor.activity().stall = Stall::Answered(Arc::into_inner(test).is_some_and(|test| !test.1.into_inner()));
    poll
}
