//! The setters for the engine: recovery, leases, waits, outages and limits.

use std::time::Duration;

use bytes::Bytes;
use http::Response;
use tower::BoxError;

use crate::{
    layer::{IdempotencyLayer, recovery},
    options::checked,
    run::{Attempt, OnAbandoned, OnOutage},
};

/// What happens to half-done requests that nobody retries.
impl<S> IdempotencyLayer<S> {
    /// Sets how long a half-done request waits for a retry, before it is [recovered](Self::recover) or a warning is
    /// logged. Default: 5 minutes from the end of its lease.
    ///
    /// The pause doubles with each recovery that fails, up to an hour, and has jitter in a backlog. Make it longer than
    /// a call of your gateway can take. If there is a function, the warning comes only after it has had its turn.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn recover_after(self, pause: Duration) -> Self {
        self.set(|options| &mut options.run.recover_after, checked::recover_after(pause))
    }

    /// Turns off the search for half-done work, so this layer neither reports nor [recovers](Self::recover) it. Default:
    /// not set.
    ///
    /// On Redis the search reads every record, so if you have many instances, leave it to a few of them. Call
    /// [`recommended`](Self::recommended) and `recover` on the others all the same, because they keep and mark the
    /// records that a search needs. If no instance searches, only `idempotency list --half-done` shows such work.
    #[must_use]
    pub fn without_search(self) -> Self {
        self.change(|options| options.run.without_search = true)
    }

    /// Sets a function that finishes or undoes a half-done request if its client does not retry. Default: none. The
    /// [guide](crate::guide::recovery) has whole examples. If a recovery should do what the handler does, `recover_from`
    /// (axum) and `actix_recover_from` are shorter.
    ///
    /// A request is half done if it was interrupted after it had begun a [step](Attempt::step) or committed a
    /// [receipt](Attempt::commit_once). A background task finds it, [waits for a retry](Self::recover_after), and then
    /// takes its key over, whatever [`on_abandoned`](Self::on_abandoned) says. The task begins when the layer wraps
    /// a service or is first used. If you create the layer within a Tokio runtime and only keep it, the task begins
    /// within a minute.
    ///
    /// The function gets an [`Attempt`] with the same steps, the same keys for gateways and the same kind of
    /// transaction that a retry would get. The request itself is not stored, so save what the function needs in a step.
    /// The function is cloned for each call, so an `async move` closure can use a pool.
    ///
    /// * If the function returns `Ok`, the [transaction](Self::transactional) commits, and the response is stored for
    ///   later retries. It is kept for at least seven days.
    /// * If it returns `Err`, panics, or returns a response that asks for a retry, such as a 5xx, it is called again
    ///   later. The error is logged.
    ///
    /// The layer and its clones mark their records with `name`, and the function gets only records with that mark. Keep
    /// the name the same in all instances and versions of your service, and use a different name for each other kind of
    /// work in the store.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use http::Response;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    /// # async fn refund(_: &str, _: String) -> std::io::Result<()> { Ok(()) }
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).resumable();
    /// let layer = layer.recover("payments", async |attempt| {
    ///     let charge: String =
    ///         attempt.step_result("charge").await?.ok_or("ask the gateway")?;
    ///     attempt.step("refund", |key| refund(&charge, key)).await?;
    ///     Ok(Response::builder().status(410).body("the payment was refunded".into())?)
    /// });
    /// # }
    /// ```
    ///
    /// The function has to call, read or [skip](Attempt::skip_step) the steps of the record, because it could otherwise
    /// repeat one under a new name. Once it has begun a new step, retries get 409 until it has stored a response, so they
    /// cannot book what it refunds. Only one instance at a time recovers a key. The function's future is dropped if its
    /// lease cannot be renewed, and after [`run_timeout`](Self::run_timeout) or else 30 minutes.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn recover<F>(self, name: &str, function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Response<Bytes>, BoxError>> + Send + 'static,
    {
        self.add_recovery(recovery::from_function(name, function))
    }
}

/// How long a run may hold its key, and what happens after an interrupted run.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use std::time::Duration;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, OnAbandoned};
///
/// // Payouts are rare and expensive, so a person checks before one is repeated.
/// let payouts = IdempotencyLayer::new(MemoryStore::new())
///     .resumable()
///     .lease(Duration::from_secs(60))
///     .on_abandoned(OnAbandoned::Refuse)
///     .wait(Duration::from_secs(10));
/// # }
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets how long a crash can block a key. Default: 30 s.
    ///
    /// While the handler runs, its lease is renewed each time a third of it has passed. So a slow handler keeps its
    /// key. With a short lease, a process that is paused or starved for longer than the lease risks a second run.
    ///
    /// A lease below 30 s also shortens the default [`response_time`](Self::response_time).
    ///
    /// # Panics
    ///
    /// Panics if the lease is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn lease(self, term: Duration) -> Self {
        self.set(|options| &mut options.run.lease, checked::lease(term))
    }

    /// Limits the number of [steps](crate::Attempt::step) for one key. Any further step fails before it runs.
    /// Default: 1000.
    ///
    /// Each step writes the results of all earlier steps again, so twice as many steps write four times as much data.
    /// For a long list, give each item a key of its own with [`Once`](crate::Once).
    ///
    /// # Panics
    ///
    /// Panics if the number is 0.
    #[must_use]
    #[track_caller]
    pub fn max_steps(self, steps: usize) -> Self {
        self.set(|options| &mut options.run.max_steps, checked::max_steps(steps))
    }

    /// Turns off the purge that [`recommended`](Self::recommended) runs in the background. Default: not set.
    ///
    /// Use it where background tasks are frozen, as on AWS Lambda, or where one of many instances is enough. Expired
    /// records then stay until another instance or a [`Purge`](crate::Purge) of your own removes them.
    #[must_use]
    pub fn without_purge(self) -> Self {
        self.change(|options| options.run.without_purge = true)
    }

    /// Sets what happens to a retry whose key is abandoned, because its last run was interrupted. Default:
    /// [`OnAbandoned::Rerun`].
    ///
    /// A recovery with `recover_from` needs the same consent to repeat an unfinished step. It goes on after finished
    /// steps without it.
    #[must_use]
    pub fn on_abandoned(self, decision: OnAbandoned) -> Self {
        self.set(|options| &mut options.run.on_abandoned, decision)
    }

    /// Lets a retry wait for the response while the first request is running. After this time it gets 409. Default: no
    /// wait, so it gets 409 at once. A [`recommended`](Self::recommended) layer waits for 5 s longer than its lease.
    ///
    /// Most clients and proxies do not retry a 409. If the wait is longer than the lease, they get the response even
    /// after a crash. See [when to wait, and what it costs](crate::guide::production#choose-the-times).
    ///
    /// # Panics
    ///
    /// Panics if the wait is below 1 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn wait(self, longest: Duration) -> Self {
        self.set(|options| &mut options.run.wait, checked::wait(longest))
    }

    /// Limits how many retries [wait](Self::wait) at the same time, in this layer and its clones. Each of them holds
    /// its connection and its body. Further retries get 409 at once, and a limit of 0 turns waiting off. Default: no
    /// limit, or 1,000 if the layer is [`recommended`](Self::recommended).
    #[must_use]
    pub fn max_waiters(self, waiters: usize) -> Self {
        self.set(|options| &mut options.run.max_waiters, waiters)
    }
}

/// What happens if the store fails, or if too many requests run at once.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use std::time::Duration;
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, OnOutage};
///
/// // A like may be counted twice, so it need not wait for the store.
/// let likes = IdempotencyLayer::new(MemoryStore::new())
///     .on_outage(OnOutage::Proceed)
///     .store_timeout(Duration::from_secs(2))
///     .max_runs(200);
/// # }
/// ```
impl<S> IdempotencyLayer<S> {
    /// Sets what happens to a request if the store is unavailable. Default: [`OnOutage::Refuse`].
    #[must_use]
    pub fn on_outage(self, decision: OnOutage) -> Self {
        self.set(|options| &mut options.run.on_outage, decision)
    }

    /// Sets the time limit for a single store call. Default: 5 s. A call that writes a response gets one more second
    /// for each MiB.
    ///
    /// # Panics
    ///
    /// Panics if the time is zero.
    #[must_use]
    #[track_caller]
    pub fn store_timeout(self, longest: Duration) -> Self {
        self.set(|options| &mut options.run.store_timeout, checked::store_timeout(longest))
    }

    /// Limits how many requests run at the same time, including those whose client has disconnected. Further requests
    /// get 503 and do not run, while retries still get stored responses. Default: no limit.
    ///
    /// A streamed response counts towards the limit, but it stops counting once its client reads more slowly than the
    /// response is produced.
    ///
    /// A concurrency limit outside of this layer cannot do the same, because it stops counting a run when the client
    /// disconnects, although the run continues.
    ///
    /// # Panics
    ///
    /// Panics if the number is 0 or above Tokio's `Semaphore::MAX_PERMITS`.
    #[must_use]
    #[track_caller]
    pub fn max_runs(self, runs: usize) -> Self {
        self.set(|options| &mut options.run.max_runs, checked::max_runs(runs))
    }
}
