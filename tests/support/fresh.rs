//! The store that the tests run on: in memory, or the one that an environment variable names.

use std::{
    collections::HashSet,
    env, fmt, mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use tokio::sync::OnceCell;
use tower_idempotency::{
    MemoryStore, Store, StoredResponse,
    store::{Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, Record, RecordId, StoreError, Token},
};

/// Names the kind of store: `memory` (the default), `postgres`, `mysql`, `sqlite`, `redis`, and
/// `encrypted` and `cached` for these wrappers around one in memory, `wrapped` for both.
const KIND: &str = "TOWER_IDEMPOTENCY_TEST_STORE";

/// Returns an empty store of the kind that the environment names. Clones share it.
#[track_caller]
pub(crate) fn fresh_store() -> Fresh {
    let kind = env::var(KIND).unwrap_or_else(|_| "memory".to_owned());
    Fresh::of(&kind).expect("who names this store has its server")
}

/// A store that is empty, and of the kind that was asked for.
#[derive(Debug, Clone)]
pub(crate) struct Fresh {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    place: Place,
    /// Made by the first call, because the connections belong to the runtime that it is on.
    store: OnceCell<Box<dyn Store>>,
    claimed: Mutex<HashSet<RecordId>>,
}

/// Where the records are; it is there before the first call, so that no call takes longer for it.
enum Place {
    Memory,
    Cached,
    Encrypted,
    Wrapped,
    MySql(crate::support::mysql::Database),
    Postgres(crate::support::postgres::Database),
    Redis(&'static crate::support::redis_server::Server),
    Sqlite(crate::support::sqlite::Folder),
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Place")
    }
}

impl Place {
    async fn open(&self) -> Box<dyn Store> {
        match self {
            Self::Memory => Box::new(MemoryStore::new()),
            Self::Cached => Box::new(tower_idempotency::CachedStore::new(MemoryStore::new())),
            Self::Encrypted => Box::new(encrypted()),
            Self::Wrapped => Box::new(tower_idempotency::CachedStore::new(encrypted())),
            Self::MySql(database) => Box::new(tower_idempotency::MySqlStore::new(database.pool(8).await)),
            Self::Postgres(database) => Box::new(tower_idempotency::PostgresStore::new(database.pool(8).await)),
            Self::Redis(server) => {
                let prefix = crate::support::redis_server::prefix();
                Box::new(tower_idempotency::RedisStore::new(redis(server).await).prefix(prefix))
            }
            Self::Sqlite(folder) => Box::new(tower_idempotency::SqliteStore::new(folder.pool().await)),
        }
    }
}

fn encrypted() -> tower_idempotency::EncryptedStore<MemoryStore> {
    let keys = tower_idempotency::EncryptionKeys::new(1, [1; 32]);
    tower_idempotency::EncryptedStore::new(MemoryStore::new(), keys)
}

async fn mysql(server: &crate::support::mysql::Server) -> crate::support::mysql::Database {
    let database = server.database().await;
    tower_idempotency::MySqlStore::new(database.pool(1).await).migrate().await.unwrap();
    database
}

async fn postgres(server: &crate::support::postgres::Server) -> crate::support::postgres::Database {
    let database = server.database().await;
    tower_idempotency::PostgresStore::new(database.pool(1).await).migrate().await.unwrap();
    database
}

/// Connects on a runtime that no test ends: the connection would end with it, and the next call would fail.
async fn redis(server: &crate::support::redis_server::Server) -> redis::aio::ConnectionManager {
    static RUNTIME: std::sync::OnceLock<tokio::runtime::Runtime> = std::sync::OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| tokio::runtime::Runtime::new().unwrap());
    let url = server.url();
    runtime.spawn(async move { crate::support::redis_server::connect_patiently(&url).await }).await.unwrap()
}

async fn sqlite() -> crate::support::sqlite::Folder {
    let folder = crate::support::sqlite::Folder::new();
    folder.store().await;
    folder
}

/// Waits for a future, which runs on a thread and a runtime of its own.
fn elsewhere<T: Send>(future: impl Future<Output = T> + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(future)
        });
        thread.join().unwrap()
    })
}

impl Fresh {
    /// Returns an empty store of this kind; `None`, and a line that says so, where its server is missing.
    #[track_caller]
    pub(crate) fn of(kind: &str) -> Option<Self> {
        let place = match kind {
            "memory" => Place::Memory,
            "cached" => Place::Cached,
            "encrypted" => Place::Encrypted,
            "wrapped" => Place::Wrapped,
            "mysql" => Place::MySql(elsewhere(mysql(crate::support::mysql::Server::shared()?))),
            "postgres" => Place::Postgres(elsewhere(postgres(crate::support::postgres::Server::shared()?))),
            "redis" => Place::Redis(crate::support::redis_server::Server::shared()?),
            "sqlite" => Place::Sqlite(elsewhere(sqlite())),
            kind => panic!("there is no store {kind:?}, or its feature is off"),
        };
        Some(Self { shared: Arc::new(Shared { place, store: OnceCell::new(), claimed: Mutex::default() }) })
    }

    async fn get(&self) -> &dyn Store {
        &**self.shared.store.get_or_init(|| self.shared.place.open()).await
    }

    /// How many records there are.
    pub(crate) async fn len(&self) -> usize {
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

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        Some(self)
    }
}

#[async_trait]
impl Inspect for Fresh {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.get().await.as_inspect().unwrap().list(filter, after, limit).await
    }
}
