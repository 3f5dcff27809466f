//! The options of `Once`.

use std::time::Duration;

use serde_core::Serialize;
use tower::BoxError;

use super::{Once, future::stored_result};
use crate::run::{Attempt, EngineMut, OnAbandoned, OnOutage, Recovery};

/// Options. The setters of [`IdempotencyLayer`](crate::IdempotencyLayer) with the same names have the details.
impl Once {
    /// Sets this `Once` up for production, with the parts of
    /// [`IdempotencyLayer::recommended`](crate::IdempotencyLayer::recommended) that do not concern HTTP. Your own
    /// settings take precedence, whether you make them before or after this call.
    ///
    /// * A call whose work is already running [waits](Self::wait) for the result, even if the work runs in this
    ///   process. It waits for up to 5 s longer than the lease. At most [1,000 calls](Self::max_waiters) wait at the
    ///   same time.
    /// * One background task [purges](crate::Purge) expired records. Another reports [half-done
    ///   work](crate::guide::recovery) that nobody repeats, whose records are kept for at least seven days. Both tasks
    ///   end when this `Once` and its clones are dropped.
    #[must_use]
    pub fn recommended(mut self) -> Self {
        EngineMut(&mut self.engine).recommend();
        self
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
    pub fn recover<T, F>(
        mut self,
        name: &str,
        function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        T: Serialize,
        F: Future<Output = Result<T, BoxError>> + Send + 'static,
    {
        EngineMut(&mut self.engine).set_recovery(Recovery::new(name, move |attempt| {
            let result = function.clone()(attempt);
            async move { Ok(stored_result(serde_json::to_string(&result.await?)?)) }
        }));
        self
    }

    /// Sets how long half-done work waits to be repeated, before it is [recovered](Self::recover) or a warning is
    /// logged. Default: 5 minutes.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn recover_after(mut self, pause: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_recover_after(pause);
        self
    }

    /// Limits how many calls [wait](Self::wait) at the same time. Further ones are refused at once. Default: no limit,
    /// or 1,000 with [`recommended`](Self::recommended).
    #[must_use]
    pub fn max_waiters(mut self, waiters: usize) -> Self {
        EngineMut(&mut self.engine).policy.max_waiters = Some(waiters);
        self
    }

    /// Sets how long a crash can block a key. Default: 30 s.
    ///
    /// # Panics
    ///
    /// Panics if the lease is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn lease(mut self, term: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_lease(term);
        self
    }

    /// Sets how long a result is kept. Make it longer than the time within which a message or job can come again.
    /// Default: 24 h.
    ///
    /// # Panics
    ///
    /// Panics if the retention is below 1 s. [`Duration::MAX`] means forever.
    #[must_use]
    #[track_caller]
    pub fn retention(mut self, retention: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_retention(retention);
        self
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
    pub fn wait(mut self, longest: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_wait(longest);
        self
    }

    /// Drops work that runs for longer than this. Its run counts as interrupted. Default: no limit.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn run_timeout(mut self, longest: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_run_timeout(longest);
        self
    }

    /// Sets the time limit for a single store call. Default: 5 s.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn store_timeout(mut self, longest: Duration) -> Self {
        EngineMut(&mut self.engine).policy.set_store_timeout(longest);
        self
    }

    /// Limits how much work runs at the same time. Further calls are refused. Default: no limit.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0 or above Tokio's `Semaphore::MAX_PERMITS`.
    #[must_use]
    #[track_caller]
    pub fn max_runs(mut self, runs: usize) -> Self {
        EngineMut(&mut self.engine).policy.set_max_runs(runs);
        self
    }

    /// Limits the [steps](crate::Attempt::step) of one key. Default: 1000.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[must_use]
    #[track_caller]
    pub fn max_steps(mut self, steps: usize) -> Self {
        EngineMut(&mut self.engine).policy.set_max_steps(steps);
        self
    }

    /// Sets the maximum size of a stored result, in bytes of JSON. Default: 1 MiB (1,048,576).
    ///
    /// # Panics
    ///
    /// Panics if the limit is above 1 GiB.
    #[must_use]
    #[track_caller]
    pub fn response_limit(mut self, bytes: usize) -> Self {
        EngineMut(&mut self.engine).policy.set_response_limit(bytes);
        self
    }

    /// Refuses a call at once while its work is running elsewhere, instead of [waiting](Self::wait).
    #[must_use]
    pub fn no_wait(mut self) -> Self {
        EngineMut(&mut self.engine).policy.wait = Some(Duration::ZERO);
        self
    }

    /// Sets what happens to a key after an interrupted run. Default: [`OnAbandoned::Rerun`].
    #[must_use]
    pub fn on_abandoned(mut self, decision: OnAbandoned) -> Self {
        EngineMut(&mut self.engine).policy.abandoned = decision;
        self
    }

    /// Sets what happens to a call if the store is unavailable. Default: [`OnOutage::Refuse`].
    #[must_use]
    pub fn on_outage(mut self, decision: OnOutage) -> Self {
        EngineMut(&mut self.engine).policy.outage = decision;
        self
    }
}
