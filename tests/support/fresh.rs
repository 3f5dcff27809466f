//! The store that the tests run on: the memory store, or the store that an environment variable names.

mod place;

use std::{
    collections::HashSet,
    env,
    fs::File,
    io::Write,
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, Record, RecordId, StoreError, Token},
};

use place::Place;

/// Names the kind of store: `memory` (the default), `postgres`, `mysql`, `sqlite`, `redis`, and
/// `encrypted` and `cached` for these wrappers around one in memory, `wrapped` for both.
const KIND: &str = "TOWER_IDEMPOTENCY_TEST_STORE";

/// Names a file that collects the tests which call [`fresh_store`]. `just test` repeats only those on each store.
const CALLERS: &str = "TOWER_IDEMPOTENCY_FRESH_STORE_CALLERS";

/// The kinds of store that this build has, for [`Fresh::of`].
pub const KINDS: &[&str] = &[
    "memory",
    "wrapped",
    #[cfg(feature = "sqlite")]
    "sqlite",
    #[cfg(feature = "postgres")]
    "postgres",
    #[cfg(feature = "mysql")]
    "mysql",
    #[cfg(feature = "redis")]
    "redis",
];

/// Returns the SQL stores among [`KINDS`].
#[cfg(feature = "sql")]
pub fn sql_kinds() -> impl Iterator<Item = &'static str> {
    KINDS.iter().copied().filter(|kind| ["sqlite", "postgres", "mysql"].contains(kind))
}

/// Returns an empty store of the kind that the environment names. Clones share it.
#[track_caller]
pub fn fresh_store() -> Fresh {
    if let Some(path) = env::var_os(CALLERS) {
        let line = env::var("NEXTEST_TEST_NAME").unwrap() + "\n";
        File::options().append(true).open(path).unwrap().write_all(line.as_bytes()).unwrap();
    }
    let kind = env::var(KIND).unwrap_or_else(|_| "memory".to_owned());
    Fresh::of(&kind)
}

/// A store that is empty, and of the kind that was asked for.
#[derive(Debug, Clone)]
pub struct Fresh {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    place: Place,
    /// Made by the first call, because the connections belong to the runtime that it is on.
    store: OnceCell<Box<dyn Store>>,
    claimed: Mutex<HashSet<RecordId>>,
}

/// A layer's purge may be in the middle of a call, which MySQL awaits before it drops the database. That call needs
/// the runtime of the test, so the test must not wait for the drop.
#[cfg(feature = "mysql")]
impl Drop for Shared {
    fn drop(&mut self) {
        if matches!(self.place, Place::MySql(_)) {
            let place = mem::replace(&mut self.place, Place::Memory);
            std::thread::spawn(move || drop(place));
        }
    }
}

impl Fresh {
    /// Returns an empty store of this kind.
    #[track_caller]
    pub fn of(kind: &str) -> Self {
        let place = Place::of(kind);
        Self { shared: Arc::new(Shared { place, store: OnceCell::new(), claimed: Mutex::default() }) }
    }

    async fn get(&self) -> &dyn Store {
        &**self.shared.store.get_or_init(|| self.shared.place.open()).await
    }

    /// How many records there are.
    #[allow(clippy::len_without_is_empty, reason = "tests compare the number")]
    pub async fn len(&self) -> usize {
        let claimed = self.shared.claimed.lock().unwrap().clone();
        let mut found = 0;
        for id in claimed {
            found += usize::from(self.lookup(&id).await.unwrap().is_some());
        }
        found
    }
}

/// Awaits a call, and prints why it failed or how long it was waited for: the caller of a layer sees a 503 only.
async fn told<T>(operation: &str, call: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    struct Told<'a>(&'a str, Instant);
    impl Drop for Told<'_> {
        fn drop(&mut self) {
            eprintln!("{} of the store was dropped after {:?}", self.0, self.1.elapsed());
        }
    }
    let dropped = Told(operation, Instant::now());
    let result = call.await;
    if let Err(error) = &result {
        eprintln!("{operation} of the store failed after {:?}: {error:?}", dropped.1.elapsed());
    }
    mem::forget(dropped);
    result
}

#[async_trait]
impl Store for Fresh {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.shared.claimed.lock().unwrap().insert(id.clone());
        told("claim", async { self.get().await.claim(id, claim).await }).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        told("renew", async { self.get().await.renew(id, token, lease, steps).await }).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        told("complete", async { self.get().await.complete(id, token, response, retention).await }).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        told("release", async { self.get().await.release(id, token).await }).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        told("lookup", async { self.get().await.lookup(id).await }).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        told("purge", async { self.get().await.purge(limit).await }).await
    }

    async fn erase(&self, id: &RecordId, token: Token, replacement: &StoredResponse) -> Result<Fenced, StoreError> {
        told("erase", async { self.get().await.erase(id, token, replacement).await }).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        told("forget", async { self.get().await.forget(id, token).await }).await
    }

    async fn amend(
        &self,
        id: &RecordId,
        token: Token,
        new_token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        told("amend", async { self.get().await.amend(id, token, new_token, response, retention).await }).await
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for Fresh {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.get().await.as_inspect().unwrap().list(filter, after, limit).await
    }

    fn keep_abandoned<'a>(
        &'a self,
        id: &'a RecordId,
        token: Token,
        unsettled: Duration,
    ) -> Option<BoxFuture<'a, Result<Fenced, StoreError>>> {
        self.shared.store.get()?.as_inspect()?.keep_abandoned(id, token, unsettled)
    }
}
