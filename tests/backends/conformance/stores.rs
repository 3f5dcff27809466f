//! Runs the conformance kit on each store, also with unusual session settings, poolers, clusters and several processes.

use std::sync::atomic::{AtomicUsize, Ordering};

use support::{
    deadline::Deadline,
    hooks::{Hooked, Hooks},
    sockets::PATIENCE,
};
use tower_idempotency::Store;

/// A store that ends the process if its case stops making calls. The kit's macros give a call no timeout.
#[derive(Debug)]
struct Guarded<S> {
    store: S,
    deadline: Deadline,
    calls: AtomicUsize,
}

impl<S: Store> Hooks for Guarded<S> {
    fn inner(&self) -> &dyn Store {
        // No case needs so many calls, so later ones belong to a loop, such as a listing that never ends.
        if self.calls.fetch_add(1, Ordering::Relaxed) < 100_000 {
            self.deadline.restart();
        }
        &self.store
    }
}

async fn guarded<S: Store>(open: impl Future<Output = S>) -> Hooked<Guarded<S>> {
    let deadline = Deadline::after(2 * PATIENCE, "the conformance kit".into());
    Hooked(Guarded { store: open.await, deadline, calls: AtomicUsize::new(0) })
}

#[cfg(feature = "sql")]
mod sql {
    use std::sync::Arc;

    use support::sql::{Orders, SqlPool, SqlStore};
    use tower_idempotency::store::Inspect;

    /// The store that an application makes of its pool.
    pub(super) async fn store(pool: impl SqlPool) -> impl Inspect {
        super::guarded(migrated(&pool)).await
    }

    pub(super) async fn orders(pool: impl SqlPool + 'static) -> Orders {
        Orders::beside(migrated(&pool).await, Arc::new(pool)).await
    }

    async fn migrated(pool: &impl SqlPool) -> Arc<dyn SqlStore> {
        let store = pool.store().patient();
        store.migrate().await.unwrap();
        store
    }
}

#[cfg(feature = "mysql")]
mod mysql {
    use sqlx::{Executor, MySqlPool, mysql::MySqlPoolOptions};
    use tower_idempotency::{MySqlStore, store::Inspect};

    use super::{
        PATIENCE, guarded,
        sql::{orders, store},
    };
    use support::mysql::Server;

    async fn pool(server: &Server) -> MySqlPool {
        server.lasting_database().await.pool(5).await
    }

    tower_idempotency::store_tests!(store(pool(Server::shared()).await).await);
    tower_idempotency::inspect_tests!(store(pool(Server::shared()).await).await);
    tower_idempotency::forget_tests!(store(pool(Server::shared()).await).await);
    tower_idempotency::amend_tests!(store(pool(Server::shared()).await).await);
    tower_idempotency::transaction_tests!(orders(pool(Server::shared()).await).await);

    mod in_a_strange_session_with_the_table_elsewhere {
        use super::*;

        /// MySQL skips the comment, and has no mode for Oracle.
        const SETTINGS: &str = "set session autocommit = 0, time_zone = '-11:00', innodb_lock_wait_timeout = 7, \
            completion_type = 2, sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES' \
            /*M!100600 , sql_mode = 'ORACLE,NO_BACKSLASH_ESCAPES' */; \
            set session transaction isolation level serializable";

        async fn open(server: &Server) -> MySqlStore {
            let (here, there) = (server.lasting_database().await, server.lasting_database().await);
            let options = MySqlPoolOptions::new()
                .max_connections(5)
                .after_connect(|connection, _| Box::pin(async { connection.execute(SETTINGS).await.map(drop) }));
            let store = MySqlStore::new(options.connect(here.url()).await.unwrap()).statement_time(PATIENCE);
            let store = store.schema(&there.name).unwrap().table("keys_of_the_shop").unwrap();
            store.migrate().await.unwrap();
            store
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn it_keeps_the_contract() {
            support::calls::run_the_kit(&guarded(open(Server::shared())).await).await;
        }

        mod on_connections_of_the_application {
            use super::*;

            async fn store() -> impl Inspect {
                guarded(async { open(Server::shared()).await.own_connections(0) }).await
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn it_keeps_the_contract() {
                support::calls::run_the_kit(&store().await).await;
            }

            tower_idempotency::inspect_tests!(store().await);
            tower_idempotency::forget_tests!(store().await);
            tower_idempotency::amend_tests!(store().await);
        }
    }
}

#[cfg(feature = "postgres")]
mod postgres {
    use sqlx::{Executor, PgPool, postgres::PgPoolOptions};
    use tower_idempotency::PostgresStore;

    use super::sql::{orders, store};
    use support::{
        postgres::{PgBouncer, Server, schema},
        sockets::PATIENCE,
    };

    async fn pool() -> PgPool {
        schema().await.pool(5).await
    }

    tower_idempotency::store_tests!(store(pool().await).await);
    tower_idempotency::inspect_tests!(store(pool().await).await);
    tower_idempotency::forget_tests!(store(pool().await).await);
    tower_idempotency::amend_tests!(store(pool().await).await);
    tower_idempotency::transaction_tests!(orders(pool().await).await);

    mod as_text_in_a_strange_session {
        use super::*;

        const SETTINGS: &str = "set standard_conforming_strings = off; set bytea_output = escape; \
            set datestyle = 'German'; set intervalstyle = 'sql_standard'; set synchronous_commit = off; \
            set lock_timeout = '7s'";

        async fn store() -> PostgresStore {
            let options = PgPoolOptions::new()
                .max_connections(5)
                .after_connect(|connection, _| Box::pin(async { connection.execute(SETTINGS).await.map(drop) }));
            let store = PostgresStore::new(options.connect(schema().await.url()).await.unwrap());
            store.migrate().await.unwrap();
            store.without_prepared_statements().statement_time(PATIENCE)
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn it_keeps_the_contract() {
            support::calls::run_the_kit(&store().await).await;
        }

        tower_idempotency::forget_tests!(store().await);
        tower_idempotency::amend_tests!(store().await);
    }

    mod behind_pgbouncer {
        use super::*;

        async fn store(server: &Server) -> PostgresStore {
            let database = server.lasting_database().await;
            PostgresStore::new(database.pool(1).await).migrate().await.unwrap();
            let pooler = Box::leak(Box::new(PgBouncer::start(database)));
            let pool = PgPoolOptions::new().max_connections(8).connect(pooler.url()).await.unwrap();
            PostgresStore::new(pool).without_prepared_statements().statement_time(PATIENCE)
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn it_keeps_the_contract() {
            support::calls::run_the_kit(&store(Server::shared()).await).await;
        }
    }
}

#[cfg(feature = "sqlite")]
mod sqlite {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tower_idempotency::{SqliteStore, Store};

    use super::sql::{orders, store};
    use support::{
        hooks::{Hooked, Hooks},
        sqlite::Folder,
    };

    tower_idempotency::store_tests!(store(Folder::new().into_pool().await).await);
    tower_idempotency::inspect_tests!(store(Folder::new().into_pool().await).await);
    tower_idempotency::forget_tests!(store(Folder::new().into_pool().await).await);
    tower_idempotency::amend_tests!(store(Folder::new().into_pool().await).await);
    tower_idempotency::transaction_tests!(orders(Folder::new().into_pool().await).await);

    #[tokio::test(flavor = "multi_thread")]
    async fn two_on_one_file_keep_the_contract() {
        let folder = Folder::new();
        let stores = [folder.store().await, folder.store().await];
        support::calls::run_the_kit(&Hooked(Turns { stores, calls: AtomicUsize::new(0) })).await;
    }

    /// Two stores on one file, as two processes have them, which take turns.
    #[derive(Debug)]
    struct Turns {
        stores: [SqliteStore; 2],
        calls: AtomicUsize,
    }

    impl Hooks for Turns {
        fn inner(&self) -> &dyn Store {
            &self.stores[self.calls.fetch_add(1, Ordering::Relaxed) % 2]
        }
    }
}

#[cfg(feature = "redis")]
mod redis {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::sync::OnceCell;
    use tower_idempotency::{RedisStore, Store, testing};

    use support::redis_server::{Cluster, Server, prefix};

    async fn store() -> impl Store {
        super::guarded(async { RedisStore::new(Server::shared().connect_patiently().await).prefix(prefix()) }).await
    }

    /// A list reads the names of all records on the server, so this one has no others.
    async fn lone_store() -> RedisStore {
        let server = Box::leak(Box::new(Server::start(&[])));
        RedisStore::new(server.connect_patiently().await)
    }

    tower_idempotency::store_tests!(store().await);
    tower_idempotency::inspect_tests!(lone_store().await);
    tower_idempotency::forget_tests!(store().await);
    tower_idempotency::amend_tests!(store().await);

    mod with_a_replica {
        use super::*;

        async fn store() -> RedisStore {
            static PRIMARY: OnceCell<(Server, Server)> = OnceCell::const_new();
            let start = async || {
                let primary = Server::start(&[]);
                (primary.replica(), primary)
            };
            let (_, primary) = PRIMARY.get_or_init(start).await;
            let store = RedisStore::new(primary.connect_patiently().await).prefix(prefix());
            store.wait_for_replicas(1, Duration::from_secs(30), primary.connect_patiently().await)
        }

        #[tokio::test(flavor = "multi_thread")]
        async fn it_keeps_the_contract() {
            support::calls::run_the_kit(&store().await).await;
        }

        tower_idempotency::forget_tests!(store().await);
        tower_idempotency::amend_tests!(store().await);
    }

    // One test each, because a cluster takes seconds to agree on itself.

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_of_three_primaries_keeps_the_contract() {
        let cluster = Cluster::start(false);
        let store = RedisStore::cluster(cluster.connect_patiently().await);
        join_all(testing::CASES.iter().map(|case| case.run(&store))).await;
        testing::erasing_replaces_the_response_and_nothing_else(&store).await;
        testing::a_forgotten_key_is_claimed_as_new(&store).await;
        let records: Vec<i64> = cluster.primaries.iter().map(|node| node.command(&["DBSIZE"])).collect();
        assert!(records.iter().all(|records| *records > 0), "every primary has some: {records:?}");
        testing::a_list_tells_what_became_of_each_record(&store).await;
        testing::a_list_of_one_scope_has_its_records_and_no_others(&store).await;
        testing::a_cursor_of_another_store_is_refused(&store).await;
        testing::counts_tell_how_many_there_are_and_which_is_the_oldest(&store).await;
        // Last, because it leaves 2000 records, and a list of one scope looks at all.
        testing::a_list_has_each_record_once_while_others_write(&store).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cluster_that_waits_for_its_replicas_keeps_the_contract() {
        let cluster = Cluster::start(true);
        let store = RedisStore::cluster(cluster.connect_patiently().await);
        let store = store.wait_for_replicas(1, Duration::from_secs(30), cluster.connect_patiently().await);
        join_all(testing::CASES.iter().map(|case| case.run(&store))).await;
        testing::erasing_replaces_the_response_and_nothing_else(&store).await;
        testing::a_forgotten_key_is_claimed_as_new(&store).await;
        let records: Vec<i64> = cluster.replicas.iter().map(|node| node.command(&["DBSIZE"])).collect();
        assert!(records.iter().all(|records| *records > 0), "every replica has some: {records:?}");
    }
}
