//! The stores of the full test program.

use std::fmt;

use tower_idempotency::{MemoryStore, Store};

/// Where the records are; it is there before the first call, so that no call takes longer for it.
pub(super) enum Place {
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
    pub(super) fn of(kind: &str) -> Self {
        match kind {
            "memory" => Self::Memory,
            "cached" => Self::Cached,
            "encrypted" => Self::Encrypted,
            "wrapped" => Self::Wrapped,
            "mysql" => Self::MySql(elsewhere(mysql(crate::support::mysql::Server::shared()))),
            "postgres" => Self::Postgres(elsewhere(postgres())),
            "redis" => Self::Redis(crate::support::redis_server::Server::shared()),
            "sqlite" => Self::Sqlite(elsewhere(sqlite())),
            kind => panic!("there is no store {kind:?}"),
        }
    }

    pub(super) async fn open(&self) -> Box<dyn Store> {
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

async fn postgres() -> crate::support::postgres::Database {
    let database = crate::support::postgres::schema().await;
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
