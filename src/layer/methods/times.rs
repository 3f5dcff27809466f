//! How long responses are kept, runs may take, steps are repeated and a shutdown waits.

use std::{sync::Arc, time::Duration};

use crate::{layer::IdempotencyLayer, options::checked, store::Store};

/// The times that most services set.
impl<S> IdempotencyLayer<S> {
    /// Sets how long a response is kept after the end of its run. Replays do not extend this time. Default: 24 h.
    ///
    /// # Panics
    ///
    /// Panics if the retention is below 1 s. [`Duration::MAX`] means forever.
    #[must_use]
    #[track_caller]
    pub fn retention(self, retention: Duration) -> Self {
        self.set(|options| &mut options.own.retention, checked::retention(retention))
    }

    /// Stops work that runs for longer than this, for example because it waits on a dead socket. Default: no limit,
    /// or 30 minutes with [`resumable`](Self::resumable).
    ///
    /// The future of the work is dropped, the run counts as interrupted, and the caller gets
    /// [`TimedOut`](crate::Rejection::TimedOut). The time includes a streamed response. Tasks that the work has spawned
    /// continue, but can begin no step.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn run_timeout(self, longest: Duration) -> Self {
        self.set(|options| &mut options.run.run_timeout, checked::run_timeout(longest))
    }

    /// Sets how long after its start an unfinished [step](crate::Attempt::step) may be repeated. Default: 23 hours. Choose a
    /// little less than your gateway remembers its keys, because it charges again for a key that it has forgotten.
    ///
    /// After that time, a layer that is [resumable](Self::resumable) or has [`recover`](Self::recover) no longer repeats
    /// the step, in a recovery or in a retry. The call fails, the key stays half done, and the log says that it needs a
    /// person. Any other [`recommended`](Self::recommended) layer repeats the step, and logs a warning.
    #[must_use]
    pub fn repeat_steps_for(self, longest: Duration) -> Self {
        self.set(|options| &mut options.run.repeat_steps_for, longest)
    }
}

/// Shutting down.
impl<S: Store> IdempotencyLayer<S> {
    /// Waits until all runs of this layer and its clones have ended and their responses are stored, but at most for
    /// `deadline`. This includes runs whose client has disconnected, and retries that [wait](Self::wait) for another run,
    /// because they may take it over. Returns how many of them are left.
    ///
    /// Call it after the server has stopped reading requests, because it does not wait for uploads, and before the runtime
    /// ends. The remaining runs are interrupted then, and their keys count as abandoned when their leases end.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    #[must_use = "what is left is lost when the runtime ends"]
    pub fn drain(&self, deadline: Duration) -> impl Future<Output = usize> + Send + 'static {
        let active_runs = Arc::clone(&self.shared.engine.active_runs);
        async move { active_runs.drain(deadline).await }
    }
}
