//! What the runs of one layer share in this process: the store, the policy and the list of executions.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{sync::Semaphore, time::sleep};

use super::{Executions, OnAbandoned, Policy, recovery::Search};
use crate::{
    observe,
    purge::Purge,
    response::StoredResponse,
    store::{Store, StoreError, TransactionalStore},
    task::Background,
    timeout::with_timeout,
};

/// How many complete responses may wait for a failed store after their work was done, and how many keys are freed in
/// the background at the same time.
pub(super) const BACKLOG: usize = 1024;

/// How many failed claims may wait to be freed. Each takes a task, but does not keep its request.
const FAILED_CLAIMS: usize = 64 * BACKLOG;

/// How long the search of an unused engine waits at most.
const LONGEST_STANDBY: Duration = Duration::from_secs(60);

/// What the runs of one layer and its clones share.
#[derive(Debug, Clone)]
pub(crate) struct Engine {
    pub(crate) store: Arc<dyn Store>,
    /// The same store, if the writes of the work commit together with the completion.
    pub(crate) transactions: Option<Arc<dyn TransactionalStore>>,
    pub(crate) policy: Policy,
    pub(crate) executions: Arc<Executions>,
    pub(super) backlog: Arc<Semaphore>,
    pub(super) failed_claims: Arc<Semaphore>,
    pub(super) freeing: Arc<Semaphore>,
    /// How often its options were changed, so it is higher than that of each engine that it was made from.
    pub(super) revision: u64,
    purge: Option<Arc<Background>>,
    search: Option<Arc<Search>>,
    /// Set once the search knows this engine. A copy for a single run inherits that, so it is never added.
    joined_search: OnceLock<()>,
    /// The timer that starts the search if nothing uses this engine.
    standby: Arc<Background>,
}

impl Engine {
    pub(crate) fn new(store: Arc<dyn Store>, transactions: Option<Arc<dyn TransactionalStore>>) -> Self {
        observe::describe();
        let room = |places| Arc::new(Semaphore::new(places));
        Self {
            store,
            transactions,
            policy: Policy::default(),
            executions: Arc::default(),
            backlog: room(BACKLOG),
            failed_claims: room(FAILED_CLAIMS),
            freeing: room(BACKLOG),
            revision: 0,
            purge: None,
            search: None,
            joined_search: OnceLock::new(),
            standby: Arc::default(),
        }
    }

    /// Returns an engine with these rules. It shares the store and the runs with this one, and each background task that
    /// both have.
    pub(crate) fn with_policy(&self, policy: Policy) -> Arc<Self> {
        let can_search = self.store.as_inspect().is_some();
        if policy.searches && !self.policy.searches && !can_search {
            observe::emit(&observe::Event::UnlistedStore);
        }
        if policy.expects_durable_store && !self.policy.expects_durable_store && self.store.is_in_memory() {
            observe::emit(&observe::Event::ForgetfulStore);
        }
        let engine = Arc::new(Self {
            revision: self.revision + 1,
            purge: policy.purges.then(|| self.purge.clone().unwrap_or_default()),
            search: (policy.searches && can_search).then(|| self.search.clone().unwrap_or_default()),
            joined_search: OnceLock::new(),
            standby: Arc::default(),
            policy,
            ..self.clone()
        });
        if engine.search.is_some() && engine.policy.searches_unused {
            engine.stand_by();
        }
        engine
    }

    /// Starts the search after a while, because no work may come after a crash. What that crash has left is not due any
    /// sooner. An engine that the next setter replaces drops its timer, so no recovery runs under unfinished options.
    fn stand_by(self: &Arc<Self>) {
        let pause = self.policy.lease.min(self.policy.recover_after).min(LONGEST_STANDBY);
        let engine = Arc::downgrade(self);
        self.standby.keep_running(|| async move {
            sleep(pause).await;
            if let Some(engine) = engine.upgrade() {
                engine.keep_searching();
            }
        });
    }

    /// Returns an engine for runs that are not retries, so no rule for retries applies. It keeps half-done records as long
    /// as this one, and shares everything else.
    pub(crate) fn for_runs_without_retries(&self) -> Self {
        let mut engine = self.clone();
        (engine.policy.unsettled, engine.policy.abandoned) = (Some(self.policy.lease().unsettled), OnAbandoned::Rerun);
        engine
    }

    /// Starts the purge and the search for half-done work, if there are any and they are not running.
    pub(crate) fn keep_tasks_running(self: &Arc<Self>) {
        if let Some(purge) = &self.purge {
            purge.keep_running(|| Purge::new(Arc::clone(&self.store)).forever());
        }
        self.keep_searching();
    }

    /// Does the same for an operator's command, which may be the only use of this engine.
    pub(crate) fn started(self: &Arc<Self>) -> &Self {
        self.keep_tasks_running();
        self
    }

    fn keep_searching(self: &Arc<Self>) {
        if let Some(search) = &self.search {
            self.joined_search.get_or_init(|| search.add(self));
            search.keep_running();
        }
    }

    /// Awaits a store call like [`with_timeout`], with the time limit of the policy.
    pub(crate) fn with_timeout<C, T>(
        &self,
        operation: &'static str,
        call: C,
    ) -> impl Future<Output = Result<T, StoreError>>
    where
        C: Future<Output = Result<T, StoreError>> + Unpin,
    {
        with_timeout(|| self.policy.store_timeout, operation, call)
    }

    /// The same for a call that writes a response. It has a second more for each MiB, as statements have in PostgreSQL
    /// and MySQL. Otherwise a slow store would never get a large response.
    pub(crate) fn with_write_timeout<'a, C, T>(
        &'a self,
        response: Option<&'a StoredResponse>,
        operation: &'static str,
        call: C,
    ) -> impl Future<Output = Result<T, StoreError>> + use<'a, C, T>
    where
        C: Future<Output = Result<T, StoreError>> + Unpin,
    {
        let longest = move || {
            let bytes = response.map_or(0, |response| response.as_encoded().len() as u64);
            self.policy.store_timeout.saturating_add(Duration::from_secs(bytes >> 20))
        };
        with_timeout(longest, operation, call)
    }
}
