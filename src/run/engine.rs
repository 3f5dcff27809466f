//! What the runs of one layer share in this process: the store, the policy and the list of executions.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
    time::Duration,
};

use tokio::sync::Semaphore;

use super::{Executions, OnAbandoned, Policy, Recovery, recovery::Search};
use crate::{
    observe,
    purge::OwnedPurge,
    response::StoredResponse,
    store::{Store, StoreError, TransactionalStore},
    timeout::with_timeout,
};

/// How many complete responses may wait for a failed store after their work was done, and how many keys are freed in
/// the background at the same time.
pub(super) const BACKLOG: usize = 1024;

/// How many failed claims may wait to be freed. Each takes a task, but does not keep its request.
const FAILED_CLAIMS: usize = 64 * BACKLOG;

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
    purge: Option<Arc<OwnedPurge>>,
    search: Option<Arc<Search>>,
}

/// Changes the options of an engine. Its clones keep theirs.
pub(crate) struct EngineMut<'a>(pub(crate) &'a mut Arc<Engine>);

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
            purge: None,
            search: None,
        }
    }

    /// Applies the recommended set-up.
    pub(crate) fn recommend(&mut self) {
        if !self.policy.is_recommended && self.store.is_in_memory() {
            observe::emit(&observe::Event::ForgetfulStore);
        }
        self.policy.is_recommended = true;
        self.purge.get_or_insert_with(|| Arc::new(OwnedPurge::new(Arc::clone(&self.store))));
        self.add_search();
    }

    pub(crate) fn set_recovery(&mut self, recovery: Recovery) {
        self.policy.recovery = Some(recovery);
        self.add_search();
    }

    fn add_search(&mut self) {
        if self.store.as_inspect().is_some() {
            self.search.get_or_insert_default();
        } else {
            observe::emit(&observe::Event::UnlistedStore);
        }
    }

    /// Returns an engine for runs that are not retries, so no rule for retries applies. It keeps half-done records as long
    /// as this one, and shares everything else.
    pub(crate) fn for_runs_without_retries(&self) -> Self {
        let mut engine = self.clone();
        (engine.policy.unsettled, engine.policy.abandoned) = (Some(self.policy.lease().unsettled), OnAbandoned::Rerun);
        engine
    }

    /// Starts the purge and the search for half-done work, if there are any and they are not running.
    pub(crate) fn keep_tasks_running(&self) {
        if let Some(purge) = &self.purge {
            purge.keep_running();
        }
        if let Some(search) = &self.search {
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

impl Deref for EngineMut<'_> {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        self.0
    }
}

impl DerefMut for EngineMut<'_> {
    fn deref_mut(&mut self) -> &mut Engine {
        Arc::make_mut(self.0)
    }
}

/// The search has to know the final options, and has to begin without a request, because none may come after a crash.
impl Drop for EngineMut<'_> {
    fn drop(&mut self) {
        if let Some(search) = &self.0.search {
            search.add(self.0);
        }
        self.0.keep_tasks_running();
    }
}
