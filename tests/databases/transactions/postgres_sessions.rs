//! Handlers' transactions on PostgreSQL sessions with unusual privileges or settings.
use http::Extensions;
use sqlx::{Executor, PgPool, postgres::PgPoolOptions};
use support::{
    calls::{DAY, answer, assert_mentions, claimed, id, told},
    postgres::{Database, PgBouncer, Server},
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{
    PostgresStore,
    store::{Committed, TransactionalStore},
};

/// A database without the store's functions, and a user who has the name of that database.
struct UserDatabase {
    admin: PgPool,
    database: Database,
}

impl UserDatabase {
    async fn open() -> Self {
        let database = Server::shared().database().await;
        let admin = database.pool(1).await;
        let user = &database.name;
        admin.run(&format!("{} create table charges (name text)", admin.store().ddl())).await;
        admin.run(&format!("create role {user} login; grant all on all tables in schema public to {user}")).await;
        Self { admin, database }
    }

    /// Returns a pool with one connection of the user, and its store.
    fn connect(&self, options: PgPoolOptions) -> (PgPool, PostgresStore) {
        let user = (*self.admin.connect_options()).clone().username(&self.database.name);
        let pool = options.max_connections(1).acquire_timeout(PATIENCE).connect_lazy_with(user);
        (pool.clone(), PostgresStore::new(pool))
    }

    /// Inserts a charge, sends further statements, and commits.
    async fn commit(&self, store: &PostgresStore, key: &str, then: &str) -> Result<Committed, String> {
        let mut prepared = Extensions::new();
        let mut transaction = store.prepare(&id(key), claimed(store, key).await, &mut prepared);
        self.admin.write(&prepared, &format!("insert into charges values ('{key}'); {then}")).await.unwrap();
        transaction.commit(&answer("x"), DAY).await.map_err(|error| told(&error))
    }

    async fn charges(&self) -> Vec<String> {
        self.admin.column("select name from charges order by name", 0).await
    }
}

#[tokio::test]
async fn without_the_function_a_newly_granted_role_fails_one_commit_and_stays_on_no_session() {
    for privileges in ["references", "select, update"] {
        let db = UserDatabase::open().await;
        let (pool, store) = db.connect(PgPoolOptions::new());
        assert_eq!(db.commit(&store, "before", "").await, Ok(Committed::Applied));

        let user = &db.database.name;
        let grant = format!("grant {user}_tenant to {user}; grant {privileges} on idempotency_keys to {user}_tenant");
        db.admin.run(&format!("create role {user}_tenant; {grant}")).await;
        let switch = format!("set role {user}_tenant");
        assert!(db.commit(&store, "first", &switch).await.is_err(), "{privileges}");
        assert_eq!(db.commit(&store, "retry", &switch).await, Ok(Committed::Applied), "{privileges}");
        assert_eq!(pool.text("show role").await, "none");
        assert_eq!(db.charges().await, ["before", "retry"]);
    }
}

#[tokio::test]
async fn a_session_that_its_pool_has_made_writable_stays_writable() {
    let db = UserDatabase::open().await;
    db.admin.run(&format!("alter role {} set default_transaction_read_only = on", db.database.name)).await;
    let (pool, store) = db.connect(PgPoolOptions::new().after_connect(|connection, _| {
        Box::pin(async { connection.execute("set default_transaction_read_only = off").await.map(drop) })
    }));
    assert_eq!(db.commit(&store, "k", "").await, Ok(Committed::Applied));
    pool.run("insert into charges values ('later')").await;
    assert_eq!(db.charges().await, ["k", "later"]);
}

/// The failed rollback looks like a switchover, after which the store would like to terminate read-only sessions.
#[tokio::test]
async fn a_user_who_may_not_terminate_sessions_still_commits_after_a_rollback() {
    let db = UserDatabase::open().await;
    db.admin.run("revoke execute on function pg_terminate_backend from public").await;
    let (_, store) = db.connect(PgPoolOptions::new());
    let mut prepared = Extensions::new();
    let mut transaction = store.prepare(&id("undone"), claimed(&store, "undone").await, &mut prepared);
    db.admin.write(&prepared, "insert into charges values ('undone')").await.unwrap();
    transaction.rollback().await;
    assert_eq!(db.commit(&store, "next", "").await, Ok(Committed::Applied));
    assert_eq!(db.charges().await, ["next"]);
}

/// Only a session that the store has made read-only shows in that way that its transaction has ended.
#[tokio::test]
async fn behind_a_pooler_a_read_only_transaction_fails_with_the_error_of_the_server() {
    let db = UserDatabase::open().await;
    let pooler = PgBouncer::start(&db.database);
    let store = PostgresStore::new(PgPool::connect_lazy(pooler.url()).unwrap()).without_prepared_statements();
    assert_mentions(&db.commit(&store, "k", "set transaction read only").await.unwrap_err(), &["read-only"]);
    assert!(db.charges().await.is_empty());
}
