//! The options of `Once`.

use std::{fmt::Display, time::Duration};

use serde_core::{Serialize, de::DeserializeOwned};
use tower::BoxError;

use super::{
    Once,
    job::{keep_type, stored_result, success},
};
use crate::{
    options::{SetUp, checked},
    run::{Attempt, OnAbandoned, OnOutage, Recovery, WorkReport},
};

/// Options. The setters of [`IdempotencyLayer`](crate::IdempotencyLayer) with the same names have the details.
impl Once {
    /// Declares that every effect of the work is in a [step](Attempt::step) or a commit, and includes
    /// [`recommended`](Self::recommended). See [`IdempotencyLayer::resumable`](crate::IdempotencyLayer::resumable).
    ///
    /// An error before anything has taken effect frees the key, so the next call is attempt 1 again. If the work returns
    /// `Ok` although a step has failed, the call is refused with [`NotCommitted`](crate::Rejection::NotCommitted).
    #[must_use]
    pub fn resumable(self) -> Self {
        self.change(|options| options.set_up = SetUp::Resumable)
    }

    /// Sets plain mode up for production, with the parts of
    /// [`IdempotencyLayer::recommended`](crate::IdempotencyLayer::recommended) that do not concern HTTP. Your own
    /// settings take precedence, whether you make them before or after this call.
    ///
    /// * A call whose work is already running [waits](Self::wait) for the result, even if the work runs in this
    ///   process. It waits for up to 5 s longer than the lease. At most [1,000 calls](Self::max_waiters) wait at the
    ///   same time.
    /// * One background task [purges](crate::Purge) expired records. Another reports [half-done
    ///   work](crate::guide::recovery) that nobody repeats, whose records are kept until it is finished. Both tasks
    ///   begin with the first call, and end when this `Once` and its clones are dropped. If no call comes, the search
    ///   begins by itself within a minute.
    #[must_use]
    pub fn recommended(self) -> Self {
        self.change(|options| options.set_up = options.set_up.max(SetUp::Recommended))
    }

    /// Finishes half-done work from the value of its [decision](Attempt::decide) with this name, if nobody repeats it.
    ///
    /// Pass the function that your work calls after `decide`. Its result is stored for later calls. If it fails, its
    /// error is logged, and it is called again later. Call this once for each kind of work, and give each kind in the
    /// store its own name for that decision.
    ///
    /// The function follows the rules of a repeated call, so it repeats an unfinished step only if
    /// [`on_abandoned`](Self::on_abandoned) allows that. It runs in a task of its own, so it has to take any lock and
    /// set any task-local itself.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn recover_from<D, T, E, F>(
        self,
        decision: &str,
        function: impl FnOnce(Attempt, D) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        D: DeserializeOwned + Send,
        T: Serialize,
        E: Display,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        self.add(Recovery::from_decision("once", checked::recover_from(decision), keep_type, move |run, decision| {
            let result = function(run.attempt(), decision);
            Box::pin(async move {
                match result.await {
                    Ok(result) => (success(run, serde_json::to_string(&result).ok()), None),
                    Err(error) => (WorkReport::interrupted(), Some(format!("{error:#}").into())),
                }
            })
        }))
    }

    /// Sets how long a result is kept. Make it longer than the time within which a message or job can come again.
    /// Default: 24 h.
    ///
    /// # Panics
    ///
    /// Panics if the retention is below 1 s. [`Duration::MAX`] means forever.
    #[must_use]
    #[track_caller]
    pub fn retention(self, retention: Duration) -> Self {
        self.set(|options| &mut options.retention, checked::retention(retention))
    }

    /// Drops work that runs for longer than this. Its run counts as interrupted. Default: no limit, or 30 minutes with
    /// [`resumable`](Self::resumable).
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn run_timeout(self, longest: Duration) -> Self {
        self.set(|options| &mut options.run_timeout, checked::run_timeout(longest))
    }

    /// Sets how long after its start an unfinished step may be repeated. Default: 23 hours.
    #[must_use]
    pub fn repeat_steps_for(self, longest: Duration) -> Self {
        self.set(|options| &mut options.repeat_steps_for, longest)
    }

    /// Turns off the purge that [`recommended`](Self::recommended) runs in the background.
    #[must_use]
    pub fn without_purge(self) -> Self {
        self.change(|options| options.without_purge = true)
    }

    /// Turns off the search for half-done work, so this `Once` neither reports nor [recovers](Self::recover) it.
    #[must_use]
    pub fn without_search(self) -> Self {
        self.change(|options| options.without_search = true)
    }

    /// Sets a function that finishes or undoes half-done work if nobody repeats it. Default: none. See
    /// [`IdempotencyLayer::recover`](crate::IdempotencyLayer::recover).
    ///
    /// Later calls get the result of the function, so it must have the type that they expect. The function gets the
    /// half-done work of all scopes of this `Once`, so use a separate `Once` and name for each kind of work.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn recover<T, F>(self, name: &str, function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        let recovery = Recovery::new(checked::recover(name), move |attempt| {
            let result = function.clone()(attempt);
            async move { Ok(stored_result(serde_json::to_string(&result.await?)?)) }
        });
        self.add(recovery)
    }

    fn add(self, recovery: Recovery) -> Self {
        self.change(|options| {
            options.recover = options.recover.take().into_iter().chain([recovery]).reduce(Recovery::and)
        })
    }

    /// Sets how long half-done work waits to be repeated, before it is [recovered](Self::recover) or a warning is
    /// logged. Default: 5 minutes.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn recover_after(self, pause: Duration) -> Self {
        self.set(|options| &mut options.recover_after, checked::recover_after(pause))
    }

    /// Limits how many calls [wait](Self::wait) at the same time. Further ones are refused at once. Default: no limit,
    /// or 1,000 with [`recommended`](Self::recommended).
    #[must_use]
    pub fn max_waiters(self, waiters: usize) -> Self {
        self.set(|options| &mut options.max_waiters, waiters)
    }

    /// Sets how long a crash can block a key. Default: 30 s.
    ///
    /// # Panics
    ///
    /// Panics if the lease is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn lease(self, term: Duration) -> Self {
        self.set(|options| &mut options.lease, checked::lease(term))
    }

    /// Sets how long a call waits for the result while its work is running elsewhere.
    ///
    /// By default, a call waits for the rest of the lease of another process, and for at most a minute. So if that
    /// process has died, this call does the work. It does not wait for work that this `Once` or a clone is running.
    ///
    /// # Panics
    ///
    /// Panics if the wait is below 1 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn wait(self, longest: Duration) -> Self {
        self.set(|options| &mut options.wait, checked::wait(longest))
    }

    /// Sets the time limit for a single store call. Default: 5 s.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn store_timeout(self, longest: Duration) -> Self {
        self.set(|options| &mut options.store_timeout, checked::store_timeout(longest))
    }

    /// Limits how much work runs at the same time. Further calls are refused. Default: no limit.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0 or above Tokio's `Semaphore::MAX_PERMITS`.
    #[must_use]
    #[track_caller]
    pub fn max_runs(self, runs: usize) -> Self {
        self.set(|options| &mut options.max_runs, checked::max_runs(runs))
    }

    /// Limits the [steps](crate::Attempt::step) of one key. Default: 1000.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[must_use]
    #[track_caller]
    pub fn max_steps(self, steps: usize) -> Self {
        self.set(|options| &mut options.max_steps, checked::max_steps(steps))
    }

    /// Sets the maximum size of a stored result, in bytes of JSON. Default: 1 MiB (1,048,576).
    ///
    /// # Panics
    ///
    /// Panics if the limit is above 1 GiB.
    #[must_use]
    #[track_caller]
    pub fn response_limit(self, bytes: usize) -> Self {
        self.set(|options| &mut options.response_limit, checked::response_limit(bytes))
    }

    /// Refuses a call at once while its work is running elsewhere, instead of [waiting](Self::wait).
    #[must_use]
    pub fn no_wait(self) -> Self {
        self.set(|options| &mut options.wait, Duration::ZERO)
    }

    /// Sets what happens to a key after an interrupted run. Default: [`OnAbandoned::Rerun`].
    #[must_use]
    pub fn on_abandoned(self, decision: OnAbandoned) -> Self {
        self.set(|options| &mut options.on_abandoned, decision)
    }

    /// Sets what happens to a call if the store is unavailable. Default: [`OnOutage::Refuse`].
    #[must_use]
    pub fn on_outage(self, decision: OnOutage) -> Self {
        self.set(|options| &mut options.on_outage, decision)
    }
}
