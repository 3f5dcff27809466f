//! A store that notes when it is called, and lets a real server work while the test's clock stands still.

use std::{collections::BTreeSet, sync::LazyLock};

use async_trait::async_trait;
use tokio::{runtime::Runtime, task::spawn_blocking, time::Instant};
use tower_idempotency::{
    StoredResponse,
    store::{Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, Record, RecordId, StoreError, Token},
};

use super::app::*;

/// The stores' own timeouts run on this runtime's real clock.
static REAL_TIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

#[derive(Debug)]
pub(super) struct Timed {
    inner: Arc<dyn Inspect>,
    start: Instant,
    minutes: Mutex<BTreeSet<u64>>,
}

impl Timed {
    pub(super) fn new(inner: impl Inspect) -> Arc<Self> {
        Arc::new(Self { inner: Arc::new(inner), start: Instant::now(), minutes: Mutex::default() })
    }

    /// Returns the minutes in which the store was called since the last time that this was asked.
    pub(super) fn take_minutes(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.minutes.lock().unwrap())
    }

    /// A paused clock does not advance while a blocking task runs.
    async fn call<T: Send + 'static>(&self, call: impl AsyncFnOnce(&dyn Inspect) -> T + Send + 'static) -> T {
        self.minutes.lock().unwrap().insert(self.start.elapsed().as_secs() / 60);
        let inner = Arc::clone(&self.inner);
        spawn_blocking(move || REAL_TIME.block_on(call(&*inner))).await.unwrap()
    }
}

#[async_trait]
impl Store for Timed {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        let id = id.clone();
        let claim = claim.clone();
        self.call(async move |store| store.claim(&id, &claim).await).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        let id = id.clone();
        let steps = steps.cloned();
        self.call(async move |store| store.renew(&id, token, lease, steps.as_ref()).await).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        let id = id.clone();
        let response = response.clone();
        self.call(async move |store| store.complete(&id, token, &response, retention).await).await
    }

    async fn release(&self, _: &RecordId, _: Token) -> Result<Fenced, StoreError> {
        unreachable!("each run succeeds")
    }

    async fn lookup(&self, _: &RecordId) -> Result<Option<Record>, StoreError> {
        unreachable!("no record is abandoned")
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.call(async move |store| store.purge(limit).await).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for Timed {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        let filter = filter.clone();
        let after = after.cloned();
        self.call(async move |store| store.list(&filter, after.as_ref(), limit).await).await
    }
}
