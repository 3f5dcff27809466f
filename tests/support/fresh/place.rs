//! The stores that are compiled into this build of the tests.

use std::fmt;

use tower_idempotency::{MemoryStore, Store};

/// Where the records are; it is there before the first call, so that no call takes longer for it.
pub(super) enum Place {
    Memory,
    Cached,
    Encrypted,
    Wrapped,
    #[cfg(feature = "mysql")]
    MySql(crate::mysql::Database),
    #[cfg(feature = "postgres")]
    Postgres(crate::postgres::Database),
    #[cfg(feature = "redis")]
    Redis(&'static crate::redis_server::Server),
    #[cfg(feature = "sqlite")]
    Sqlite(crate::sqlite::Folder),
}

impl fmt::Debug for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Place")
    }
}

impl Place {
    pub(super) fn of(kind: &str) -> Self {
        match kind {
            "memory" => Self::Memory,
            "cached" => Self::Cached,
            "encrypted" => Self::Encrypted,
            "wrapped" => Self::Wrapped,
            #[cfg(feature = "mysql")]
            "mysql" => Self::MySql(elsewhere(mysql(crate::mysql::Server::shared()))),
            #[cfg(feature = "postgres")]
            "postgres" => Self::Postgres(elsewhere(postgres())),
            #[cfg(feature = "redis")]
            "redis" => Self::Redis(crate::redis_server::Server::shared()),
            #[cfg(feature = "sqlite")]
            "sqlite" => Self::Sqlite(elsewhere(sqlite())),
            kind => panic!("this build has no store {kind:?}; enable its feature"),
        }
    }

    pub(super) async fn open(&self) -> Box<dyn Store> {
        match self {
            Self::Memory => Box::new(MemoryStore::new()),
            Self::Cached => Box::new(tower_idempotency::CachedStore::new(MemoryStore::new())),
            Self::Encrypted => Box::new(encrypted()),
            Self::Wrapped => Box::new(tower_idempotency::CachedStore::new(encrypted())),
            #[cfg(feature = "mysql")]
            Self::MySql(database) => Box::new(
                tower_idempotency::MySqlStore::new(database.pool(8).await).statement_time(crate::sockets::PATIENCE),
            ),
            #[cfg(feature = "postgres")]
            Self::Postgres(database) => Box::new(
                tower_idempotency::PostgresStore::new(database.pool(8).await).statement_time(crate::sockets::PATIENCE),
            ),
            #[cfg(feature = "redis")]
            Self::Redis(server) => {
                let prefix = crate::redis_server::prefix();
                Box::new(tower_idempotency::RedisStore::new(redis(server).await).prefix(prefix))
            }
            #[cfg(feature = "sqlite")]
            Self::Sqlite(folder) => Box::new(crate::sqlite::patient(folder.pool().await)),
        }
    }
}

fn encrypted() -> tower_idempotency::EncryptedStore<MemoryStore> {
    let keys = tower_idempotency::EncryptionKeys::new(1, [1; 32]);
    tower_idempotency::EncryptedStore::new(MemoryStore::new(), keys)
}

#[cfg(feature = "mysql")]
async fn mysql(server: &crate::mysql::Server) -> crate::mysql::Database {
    let database = server.database().await;
    tower_idempotency::MySqlStore::new(database.pool(1).await).migrate().await.unwrap();
    database
}

#[cfg(feature = "postgres")]
async fn postgres() -> crate::postgres::Database {
    let database = crate::postgres::schema().await;
    tower_idempotency::PostgresStore::new(database.pool(1).await).migrate().await.unwrap();
    database
}

/// Connects on a runtime that no test ends: the connection would end with it, and the next call would fail.
#[cfg(feature = "redis")]
async fn redis(server: &crate::redis_server::Server) -> redis::aio::ConnectionManager {
    static RUNTIME: std::sync::OnceLock<tokio::runtime::Runtime> = std::sync::OnceLock::new();
    let runtime = RUNTIME.get_or_init(|| tokio::runtime::Runtime::new().unwrap());
    let url = server.url();
    runtime.spawn(async move { crate::redis_server::connect_patiently(&url).await }).await.unwrap()
}

#[cfg(feature = "sqlite")]
async fn sqlite() -> crate::sqlite::Folder {
    let folder = crate::sqlite::Folder::new();
    folder.store().await;
    folder
}

/// Waits for a future, which runs on a thread and a runtime of its own.
#[cfg(feature = "sql")]
fn elsewhere<T: Send>(future: impl Future<Output = T> + Send) -> T {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(future)
        });
        thread.join().unwrap()
    })
}
