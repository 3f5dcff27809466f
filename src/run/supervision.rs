//! What a run notices while its work is polled: the time limit, and failures that are not those of the work.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep};

use super::Run;
use crate::store::{StoreError, TransactionMonitor};

/// What most runs do without.
#[derive(Default)]
pub(super) struct Supervision {
    /// Ends when the work has taken longer than the policy allows.
    deadline: Option<Pin<Box<Sleep>>>,
    pub(super) monitor: Option<TransactionMonitor>,
    /// Why the claim or the commit failed.
    pub(super) cause: Option<StoreError>,
}

/// What a key has begun: steps, receipts or its transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) this_run: bool,
    pub(crate) earlier_runs: bool,
    pub(crate) has_finished_steps: bool,
}

impl Progress {
    pub(crate) fn has_begun(self) -> bool {
        self.this_run || self.earlier_runs
    }
}

impl Run {
    pub(crate) async fn progress(&self) -> Progress {
        let steps = self.engine.executions.used_steps(&self.id, self.claim.token);
        let mut progress = Progress {
            this_run: steps.is_some() || self.has_open_transaction() || self.has_own_failure(),
            earlier_runs: false,
            has_finished_steps: steps.is_some_and(|steps| steps.journal().finished() > 0),
        };
        if self.attempt > 1 && !progress.this_run {
            let steps = super::steps::Steps::default();
            let read = self.engine.read_steps(&self.id, self.claim.token, &steps).await;
            progress.has_finished_steps = steps.journal().finished() > 0;
            progress.earlier_runs = read.is_err() || progress.has_finished_steps;
        }
        progress
    }

    /// Awaits a part of the work. Returns `None` if the run has taken too long, and the caller has to abandon it.
    pub(crate) fn supervise<F: Future>(&mut self, work: F) -> Supervised<'_, F> {
        if let Some(longest) = self.engine.policy.run_timeout {
            self.supervision().deadline.get_or_insert_with(|| Box::pin(sleep(longest)));
        }
        Supervised { work, supervision: self.supervision.as_deref_mut() }
    }

    /// Returns whether a step or the transaction has failed through no fault of the work. Then an error of the work is
    /// not its answer.
    pub(crate) fn has_own_failure(&self) -> bool {
        let monitor = self.supervision.as_ref().and_then(|supervision| supervision.monitor.as_ref());
        let steps = self.engine.executions.used_steps(&self.id, self.claim.token);
        monitor.is_some_and(TransactionMonitor::has_failed) || steps.is_some_and(|steps| steps.journal().has_failure())
    }

    /// Returns whether a step was dropped half way or is still running.
    pub(crate) fn has_step_in_doubt(&self) -> bool {
        self.engine.executions.used_steps(&self.id, self.claim.token).is_some_and(|steps| steps.journal().is_in_doubt())
    }

    /// Returns why the claim or the commit failed.
    pub(crate) fn cause(&self) -> Option<StoreError> {
        self.supervision.as_ref()?.cause.clone()
    }

    pub(super) fn supervision(&mut self) -> &mut Supervision {
        self.supervision.get_or_insert_default()
    }
}

pin_project! {
    /// The future returned by [`Run::supervise`].
    pub(crate) struct Supervised<'a, F> {
        #[pin]
        work: F,
        supervision: Option<&'a mut Supervision>,
    }
}

impl<F: Future> Future for Supervised<'_, F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let Some(supervision) = this.supervision else { return this.work.poll(cx).map(Some) };
        let poll = match &supervision.monitor {
            Some(monitor) => monitor.poll_run(|| this.work.poll(cx)),
            None => this.work.poll(cx),
        };
        match (poll, &mut supervision.deadline) {
            (Poll::Pending, Some(deadline)) => deadline.as_mut().poll(cx).map(|()| None),
            (poll, _) => poll.map(Some),
        }
    }
}
