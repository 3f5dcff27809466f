//! What a run notices while its work is polled: the time limit, and writes in the transaction of another run.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep_until};

use super::{Ownership, Run};
use crate::{
    observe::{self, Event},
    store::monitor::{Part, Use, Watch},
};

impl Run {
    /// Awaits a part of the work. Returns `None` if the run has taken too long, and the caller has to abandon it.
    pub(crate) fn supervise<F: Future>(&self, work: F) -> Supervised<'_, F> {
        let run = &*self.ownership;
        Supervised { work, run, watch: Watch::new(Part::Run, run.monitor.as_ref()), deadline: None }
    }
}

pin_project! {
    /// The future returned by [`Run::supervise`].
    pub(crate) struct Supervised<'a, F> {
        #[pin]
        work: F,
        run: &'a Ownership,
        watch: Watch<'a>,
        deadline: Option<Pin<Box<Sleep>>>,
    }
}

impl<F: Future> Future for Supervised<'_, F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let poll = match (this.watch.poll(|| this.work.poll(cx)), this.run.deadline) {
            (Poll::Pending, Some(at)) => {
                this.deadline.get_or_insert_with(|| Box::pin(sleep_until(at))).as_mut().poll(cx).map(|()| None)
            }
            (poll, _) => poll.map(Some),
        };
        if poll.is_ready() && this.watch.finish() == Use::Foreign {
            this.run.journal().has_foreign_writes = true;
            observe::emit(&Event::TransactionMisused(&this.run.id));
        }
        poll
    }
}
