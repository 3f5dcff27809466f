//! A store that counts its calls, and knows when none is under way.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{FutureExt, future::BoxFuture};
use http::Extensions;
use sqlx::Pool;
use tokio::sync::RwLock;
use tower::BoxError;
use tower_idempotency::{
    MemoryStore, MySqlStore, PostgresStore, RedisStore, SqliteStore, StoredResponse,
    store::{
        Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, Record, RecordId, Store, StoreError,
        StoreTransaction, Token, TransactionalStore,
    },
};

type Written = Result<Fenced, StoreError>;

#[derive(Debug)]
pub(crate) struct Counted {
    store: Arc<dyn Inspect>,
    transactions: Option<Arc<dyn TransactionalStore>>,
    calls: AtomicUsize,
    /// Each call holds a read lock.
    under_way: RwLock<()>,
    /// Purges and listings wait while this is locked for writing.
    pub(crate) busy: RwLock<()>,
}

impl Counted {
    pub(crate) async fn open(url: &str, migrates: bool) -> Result<Arc<Self>, BoxError> {
        macro_rules! sql {
            ($store:expr) => {{
                let store = Arc::new($store);
                if migrates {
                    store.migrate_receipts().await?;
                }
                (Arc::clone(&store) as _, Some(store as _))
            }};
        }
        let (store, transactions) = match url.split_once(':') {
            Some(("mysql", _)) => sql!(MySqlStore::new(Pool::connect(url).await?)),
            Some(("postgres", _)) => sql!(PostgresStore::new(Pool::connect(url).await?)),
            Some(("sqlite", file)) => sql!(SqliteStore::open(file).await?),
            Some(("redis", _)) => (Arc::new(RedisStore::connect(url).await?) as _, None),
            _ => (Arc::new(MemoryStore::new()) as _, None),
        };
        let (calls, under_way, busy) = Default::default();
        Ok(Arc::new(Self { store, transactions, calls, under_way, busy }))
    }

    pub(crate) fn calls(&self) -> usize {
        self.calls.load(Relaxed)
    }

    /// Waits until the background tasks have made all calls that are due.
    pub(crate) async fn until_idle(&self) {
        loop {
            drop(self.under_way.write().await);
            crate::let_tasks_run().await;
            if self.under_way.try_write().is_ok() {
                return;
            }
        }
    }

    async fn count<T>(&self, call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        let _under_way = self.under_way.read().await;
        self.calls.fetch_add(1, Relaxed);
        call.await
    }

    async fn in_background<T>(&self, call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
        drop(self.busy.read().await);
        self.count(call).await
    }
}

#[async_trait]
impl Store for Counted {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.count(self.store.claim(id, claim)).await
    }

    async fn renew(&self, id: &RecordId, token: Token, lease: Lease, steps: Option<&StoredResponse>) -> Written {
        self.count(self.store.renew(id, token, lease, steps)).await
    }

    async fn complete(&self, id: &RecordId, token: Token, response: &StoredResponse, retention: Duration) -> Written {
        self.count(self.store.complete(id, token, response, retention)).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Written {
        self.count(self.store.release(id, token)).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.count(self.store.lookup(id)).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.in_background(self.store.purge(limit)).await
    }

    /// This is not counted, because the store has nearly always cached the result.
    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        let _under_way = self.under_way.read().await;
        self.store.keeps_receipts().await
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        self.count(self.store.receipts(id, token)).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for Counted {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.in_background(self.store.list(filter, after, limit)).await
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, time: Duration) -> Option<BoxFuture<'a, Written>> {
        Some(self.count(self.store.keep_abandoned(id, token, time)?).boxed())
    }
}

impl TransactionalStore for Counted {
    fn prepare(&self, id: &RecordId, token: Token, extensions: &mut Extensions) -> Box<dyn StoreTransaction> {
        self.transactions
            .as_ref()
            .expect("only a SQL store is used in transactional mode")
            .prepare(id, token, extensions)
    }
}
