//! Work that no request waits for retries a lock for a limited time, and then gives up.
use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::FutureExt;
use sqlx::{Database, Pool};
use support::{
    calls::{claimed, completed, id, kept},
    log::Log,
    sockets::PATIENCE,
    sql::{Kind, SqlPool, SqlStore},
};
use tokio::time::{self, Instant, timeout};
use tower_idempotency::store::Fenced;

/// How long a required change or a write is retried.
const REQUIRED: Duration = Duration::from_secs(30);

/// How long an optional change is retried.
const OPTIONAL: Duration = Duration::from_secs(10);

/// A store that uses only its pool, and a pool that holds the locks.
struct BlockedStore {
    store: Arc<dyn SqlStore>,
    other: Arc<dyn SqlPool>,
    _database: Box<dyn Send>,
}

impl BlockedStore {
    /// Returns one for each server. Tokio's clock jumps by [`OPTIONAL`] each time the store has used so many connections.
    async fn each(uses: u32) -> Vec<Self> {
        macro_rules! open {
            ($server:ident, $store:ident) => {{
                let database = support::$server::Server::shared().database().await;
                let other = database.pool(3).await;
                other.store().migrate_receipts().await.unwrap();
                let store = tower_idempotency::$store::new(with_jumps(&other, uses));
                let store = Arc::new(store.own_connections(0).statement_time(PATIENCE));
                Self { store, other: Arc::new(other), _database: Box::new(database) }
            }};
        }
        vec![
            #[cfg(feature = "mysql")]
            open!(mysql, MySqlStore),
            #[cfg(feature = "postgres")]
            open!(postgres, PostgresStore),
        ]
    }

    fn either(&self, mysql: &'static str, postgres: &'static str) -> &'static str {
        if self.other.kind() == Kind::MySql { mysql } else { postgres }
    }
}

/// The clock jumps just before a connection is handed out, so no statement times out.
fn with_jumps<DB: Database>(pool: &Pool<DB>, uses: u32) -> Pool<DB> {
    let used = AtomicU32::new(1);
    let options = pool.options().clone().before_acquire(move |_, _| {
        if used.fetch_add(1, Relaxed).is_multiple_of(uses) {
            time::pause();
            time::advance(OPTIONAL).now_or_never();
            time::resume();
        }
        Box::pin(async { Ok(true) })
    });
    options.connect_lazy_with((*pool.connect_options()).clone())
}

/// Does not panic, because a lock that is still held would keep the test's database from being dropped.
async fn timed<T>(work: impl Future<Output = T>) -> (Option<T>, Duration) {
    let start = Instant::now();
    (timeout(PATIENCE, work).await.ok(), start.elapsed())
}

#[tokio::test]
async fn a_migration_fails_after_a_long_transaction_has_blocked_a_constraint_for_30_seconds() {
    for blocked in BlockedStore::each(15).await {
        let drop_constraint = blocked.either(
            "alter table idempotency_keys_receipts drop foreign key idempotency_keys_record",
            "alter table idempotency_keys_receipts \
             drop constraint idempotency_keys_receipts_scope_idempotency_key_token_fkey",
        );
        blocked.other.run(drop_constraint).await;
        let long = blocked.other.hold("delete from idempotency_keys_receipts").await;

        let (migrated, waited) = timed(blocked.store.migrate()).await;
        drop(long);
        blocked.other.store().migrate().await.unwrap();
        assert!(migrated.expect("the migration gives up").unwrap_err().is_unavailable());
        assert!(waited >= REQUIRED, "{waited:?}");
        blocked.other.store().check().await.unwrap();
    }
}

#[tokio::test]
async fn a_migration_skips_an_optional_change_with_a_warning_after_10_seconds() {
    for blocked in BlockedStore::each(30).await {
        let (log, _guard) = Log::start();
        let undo_optional_change = blocked.either(
            "alter table idempotency_keys modify token binary(16) not null",
            "drop index idempotency_keys_purge_at",
        );
        blocked.other.run(undo_optional_change).await;
        let long = blocked.other.hold("delete from idempotency_keys").await;

        let (migrated, waited) = timed(blocked.store.migrate()).await;
        drop(long);
        blocked.other.store().migrate().await.unwrap();
        migrated.expect("the migration gives up").unwrap();
        assert!(waited >= OPTIONAL, "{waited:?}");
        assert_eq!(log.events("store_configuration", &["WARN", "purge_at"]).len(), 1);
    }
}

#[tokio::test]
async fn forgetting_a_record_fails_after_it_has_been_locked_for_30_seconds() {
    for blocked in BlockedStore::each(2).await {
        let direct = blocked.other.store();
        let token = claimed(&direct, "k").await;
        completed(&direct, "k", token, "paid").await;
        assert!(kept(&blocked.store, "k").await.is_some());
        let lock = blocked.other.hold("select 1 from idempotency_keys for update").await;

        let (forgotten, waited) = timed(blocked.store.forget(&id("k"), token)).await;
        drop(lock);
        assert_eq!(direct.forget(&id("k"), token).await.unwrap(), Fenced::Applied);
        assert!(forgotten.expect("the store gives up").unwrap_err().is_unavailable());
        assert!(waited >= REQUIRED, "{waited:?}");
    }
}
