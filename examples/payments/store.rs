//! Opens the store that `--store` names. Your service needs only the few lines for one store.

use std::{
    error::Error,
    sync::{Arc, Mutex},
};

use tower_idempotency::{IdempotencyLayer, MemoryStore};

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
use crate::ledger::sql::SqlLedger;
use crate::{ledger::Ledger, options::Options, serve};

/// Serves with the keys in this store until the process is told to stop. Returns the number of unfinished runs.
pub(crate) async fn open_and_serve(options: &Options) -> Result<usize, Box<dyn Error>> {
    let url = options.store.as_str();
    match url.split(':').next() {
        Some("memory") => {
            serve(options, IdempotencyLayer::new(MemoryStore::new()), separate_ledger(options).await?).await
        }
        #[cfg(feature = "sqlite")]
        Some("sqlite") => {
            let pool = sqlite(options, url).await?;
            let store = tower_idempotency::SqliteStore::new(pool.clone());
            store.migrate_receipts().await?;
            serve_in_database(options, store, Arc::new(SqlLedger::open(pool, true).await?)).await
        }
        #[cfg(feature = "postgres")]
        Some("postgres" | "postgresql") => {
            let pool = pool_options(options).connect(url).await?;
            let store = tower_idempotency::PostgresStore::new(pool.clone());
            store.migrate_receipts().await?;
            serve_in_database(options, store, Arc::new(SqlLedger::open(pool, true).await?)).await
        }
        #[cfg(feature = "mysql")]
        Some("mysql" | "mariadb") => {
            let pool = pool_options(options).connect(url).await?;
            let store = tower_idempotency::MySqlStore::new(pool.clone());
            store.migrate_receipts().await?;
            serve_in_database(options, store, Arc::new(SqlLedger::open(pool, true).await?)).await
        }
        #[cfg(feature = "redis")]
        Some("redis") => {
            serve_with_redis(options, tower_idempotency::RedisStore::connect(url).await?).await
        }
        #[cfg(feature = "redis")]
        Some("redis+cluster") => {
            let tcp = redis::io::tcp::TcpSettings::default().set_nodelay(true);
            let client = redis::cluster::ClusterClient::builder(cluster_nodes(url)).tcp_settings(tcp).build()?;
            serve_with_redis(options, tower_idempotency::RedisStore::connect_cluster(client).await?).await
        }
        _ => Err("`--store` takes memory:, sqlite:FILE, postgres://…, mysql://…, redis://… and redis+cluster://…; each but the \
                  first needs its cargo feature, such as `--features sqlite`"
            .into()),
    }
}

/// Keeps the charges in the database of the keys, so a charge commits together with the response to its request.
#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
async fn serve_in_database<S>(options: &Options, store: S, ledger: Arc<dyn Ledger>) -> Result<usize, Box<dyn Error>>
where
    S: tower_idempotency::store::TransactionalStore,
{
    let layer = match options.plain {
        true => IdempotencyLayer::new(store),
        false => IdempotencyLayer::transactional(store),
    };
    serve(options, layer, ledger).await
}

#[cfg(feature = "redis")]
async fn serve_with_redis<C>(
    options: &Options,
    store: tower_idempotency::RedisStore<C>,
) -> Result<usize, Box<dyn Error>>
where
    C: tower_idempotency::RedisConnection,
{
    for warning in store.check().await? {
        eprintln!("warning: {warning}");
    }
    serve(options, IdempotencyLayer::new(store), separate_ledger(options).await?).await
}

/// Returns the URL of each node in `redis+cluster://:PASSWORD@HOST:PORT,HOST:PORT`. The password applies to all.
#[cfg(feature = "redis")]
fn cluster_nodes(url: &str) -> impl Iterator<Item = String> {
    let mut credentials = "";
    url.trim_start_matches("redis+cluster://").split(',').map(move |mut node| {
        if let Some(at) = node.rfind('@') {
            (credentials, node) = node.split_at(at + 1);
        }
        format!("redis://{credentials}{node}")
    })
}

/// Opens the ledger that `--ledger` names, for a store that cannot keep charges.
async fn separate_ledger(options: &Options) -> Result<Arc<dyn Ledger>, Box<dyn Error>> {
    match options.ledger.split(':').next() {
        Some("memory") => Ok(Arc::new(Mutex::new(Vec::new()))),
        #[cfg(feature = "sqlite")]
        Some("sqlite") => Ok(Arc::new(SqlLedger::open(sqlite(options, &options.ledger).await?, false).await?)),
        _ => Err("`--ledger` takes memory: or, with the feature `sqlite`, sqlite:FILE".into()),
    }
}

/// Opens a file, which is created if it is missing.
#[cfg(feature = "sqlite")]
async fn sqlite(options: &Options, url: &str) -> sqlx::Result<sqlx::SqlitePool> {
    let path = url.trim_start_matches("sqlite:");
    // `sqlite://FILE` is the same as `sqlite:FILE`, unless `//FILE` is itself the path of a file.
    let path = path.strip_prefix("//").filter(|_| !std::path::Path::new(path).exists()).unwrap_or(path);
    pool_options(options).connect_with(tower_idempotency::SqliteStore::options(path)).await
}

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
fn pool_options<DB: sqlx::Database>(options: &Options) -> sqlx::pool::PoolOptions<DB> {
    sqlx::pool::PoolOptions::new().max_connections(options.pool).acquire_timeout(std::time::Duration::from_secs(5))
}
