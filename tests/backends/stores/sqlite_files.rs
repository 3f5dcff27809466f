//! Unusable SQLite files: each gets a clear error, and where possible the store works again without a restart.

#![cfg(unix)]

use std::{
    fs,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::Response;
use sqlx::{
    AssertSqlSafe, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous},
};
use support::{
    calls::{DAY, answer, assert_mentions, claim, claimed, id, told},
    slow_motion::within,
    sql::SqlPool,
    sqlite::{DEFAULT_LOCK_TIME, Folder, once_connected, patient},
};
use tower_idempotency::{
    SqliteStore, Store, StoredResponse,
    store::{Fenced, State, StoreError},
};

#[track_caller]
fn assert_told<T: std::fmt::Debug>(outcome: Result<T, StoreError>, terms: &[&str]) {
    let error = outcome.unwrap_err();
    assert!(error.is_unavailable(), "{error:?}");
    assert_mentions(&told(&error), terms);
}

#[tokio::test]
async fn a_database_in_memory_is_refused() {
    for options in [SqliteStore::options(":memory:"), SqliteStore::options(""), "sqlite::memory:".parse().unwrap()] {
        let store = patient(SqlitePool::connect_with(options).await.unwrap());
        assert_told(store.migrate().await, &["in memory"]);
        assert_told(store.check().await, &["in memory"]);
        assert_told(store.claim(&id("k"), &claim()).await, &["in memory"]);
    }
    assert!(!Path::new(":memory:").exists());
}

#[tokio::test]
async fn a_path_that_leads_to_no_database_is_told() {
    let folder = Folder::new();
    let missing = folder.path().join("missing/shop.db");
    assert_told(
        within(DEFAULT_LOCK_TIME, SqliteStore::open(&missing)).await,
        &["missing/shop.db", "directory", "not exist"],
    );
    assert_told(within(DEFAULT_LOCK_TIME, SqliteStore::open(folder.path())).await, &["open", "this process"]);
    assert_told(within(DEFAULT_LOCK_TIME, SqliteStore::open("support")).await, &["open", "this process"]);
    fs::write(folder.file(), "This is a text, and it is longer than the head of a database would be. ".repeat(50))
        .unwrap();
    assert_told(
        within(DEFAULT_LOCK_TIME, SqliteStore::open(folder.file())).await,
        &["shop.db", "SQLite database", "not a database"],
    );
    // Mended, it works for a store that met the fault.
    fs::remove_file(folder.file()).unwrap();
    let store = SqliteStore::new(SqlitePoolOptions::new().connect_lazy_with(SqliteStore::options(&missing)));
    let store = store.lock_time(Duration::from_secs(3600));
    let told = tokio::time::timeout(Duration::from_secs(60), store.migrate()).await;
    assert_told(told.expect("waiting heals it not, and is not tried"), &["directory", "not exist"]);
    fs::create_dir(folder.path().join("missing")).unwrap();
    store.migrate().await.unwrap();
    claimed(&store, "k").await;
}

#[tokio::test]
async fn a_file_that_can_only_be_read_is_told_at_the_start() {
    let folder = Folder::new();
    drop(folder.store().await);
    let options = SqliteConnectOptions::new().filename(folder.file()).read_only(true);
    let store = patient(SqlitePool::connect_with(options).await.unwrap());
    assert_told(store.check().await, &["shop.db", "read-only"]);
    assert_told(store.claim(&id("k"), &claim()).await, &["shop.db", "read-only"]);
}

#[tokio::test]
async fn a_database_in_another_journal_mode_is_refused_until_it_is_migrated() {
    let folder = Folder::new();
    let options = SqliteStore::options(folder.file()).journal_mode(SqliteJournalMode::Delete);
    let pool = SqlitePool::connect_with(options).await.unwrap();
    pool.run(&SqliteStore::new(pool.clone()).ddl()).await;
    pool.close().await;
    let store = patient(folder.pool().await);
    assert_told(store.check().await, &["\"delete\"", "WAL", "SqliteStore::migrate"]);
    store.migrate().await.unwrap();
    claimed(&store, "k").await;
}

#[tokio::test]
async fn what_a_pool_has_for_synchronous_does_not_matter_but_what_it_sets_later_is_refused() {
    let folder = Folder::new();
    let careless = SqliteStore::options(folder.file()).synchronous(SqliteSynchronous::Off);
    let store = patient(SqlitePool::connect_with(careless.clone()).await.unwrap());
    store.migrate().await.unwrap();
    store.check().await.unwrap();
    let options = SqlitePoolOptions::new().after_connect(|connection, _| {
        Box::pin(async move { sqlx::raw_sql("pragma synchronous = normal").execute(connection).await.map(drop) })
    });
    let store = patient(options.connect_with(careless).await.unwrap());
    assert_told(store.check().await, &["after_connect", "pragma synchronous"]);
    assert_told(store.claim(&id("k"), &claim()).await, &["after_connect", "pragma synchronous"]);
}

#[tokio::test]
async fn a_file_that_somebody_holds_locked_is_told_and_can_be_used_when_it_is_free() {
    let folder = Folder::new();
    let pool =
        SqlitePoolOptions::new().max_connections(1).connect_with(SqliteStore::options(folder.file())).await.unwrap();
    pool.run("create table theirs (a int); begin exclusive").await;
    let lazy = SqlitePoolOptions::new().connect_lazy_with(SqliteStore::options(folder.file()));
    let lock_time = Duration::from_secs(3);
    let store = SqliteStore::new(lazy).lock_time(lock_time);
    assert_told(once_connected(async || store.migrate().await).await, &["write lock"]);
    assert_told(once_connected(async || store.claim(&id("k"), &claim()).await).await, &["write lock"]);
    pool.run("rollback").await;
    within(lock_time, store.migrate()).await.unwrap();
    within(lock_time, claimed(&store, "k")).await;
}

#[tokio::test]
async fn a_damaged_file_is_reported_and_works_again_once_it_is_intact() {
    let folder = Folder::new();
    let (store, pool) = (folder.store().await, folder.pool().await);
    for at in 0..200 {
        let _token = claimed(&store, &at.to_string()).await;
    }
    let root =
        pool.number("select rootpage from sqlite_schema where name = 'sqlite_autoindex_idempotency_keys_1'").await;
    pool.run("pragma wal_checkpoint(truncate)").await;
    drop(store);
    pool.close().await;
    let file = fs::OpenOptions::new().read(true).write(true).open(folder.file()).unwrap();
    let offset = (root as u64 - 1) * 4096;
    let mut intact = [0; 4096];
    file.read_exact_at(&mut intact, offset).unwrap();
    file.write_all_at(&[0xa5; 4096], offset).unwrap();
    let store = patient(folder.pool().await);
    assert_told(store.claim(&id("k"), &claim()).await, &["shop.db", "integrity_check"]);
    assert_told(store.lookup(&id("k")).await, &["shop.db", "integrity_check"]);

    // A connection that stayed open would still have the damaged page in its cache. The readers take turns.
    file.write_all_at(&intact, offset).unwrap();
    for key in 0..10 {
        assert!(store.lookup(&id(&key.to_string())).await.unwrap().is_some());
    }
    claimed(&store, "k").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_database_refuses_what_has_no_room_keeps_what_it_has_and_heals_by_itself() {
    let folder = Folder::new();
    drop(folder.store().await);
    let pages = Arc::new(AtomicI64::new(1 << 30));
    let options = SqlitePoolOptions::new().after_connect({
        let pages = Arc::clone(&pages);
        move |connection, _| {
            let sql = format!("pragma max_page_count = {}", pages.load(Ordering::SeqCst));
            Box::pin(async move { sqlx::raw_sql(AssertSqlSafe(sql)).execute(connection).await.map(drop) })
        }
    });
    pages.store(40, Ordering::SeqCst);
    let store = patient(options.connect_with(SqliteStore::options(folder.file())).await.unwrap());
    let long = StoredResponse::of(&Response::new(Bytes::from(vec![7; 300_000])));
    let token = claimed(&store, "k").await;
    let small = claimed(&store, "small").await;
    assert_told(store.complete(&id("k"), token, &long, DAY).await, &["shop.db", "disk is full"]);
    assert!(matches!(store.lookup(&id("k")).await.unwrap().unwrap().state, State::InFlight { .. }));
    assert_eq!(store.complete(&id("small"), small, &answer("x"), DAY).await.unwrap(), Fenced::Applied);
    pages.store(1 << 30, Ordering::SeqCst);
    assert_told(store.complete(&id("k"), token, &long, DAY).await, &["shop.db", "disk is full"]);
    assert_eq!(store.complete(&id("k"), token, &long, DAY).await.unwrap(), Fenced::Applied);
    assert_eq!(store.lookup(&id("k")).await.unwrap().unwrap().state, State::Completed(long));
}

#[tokio::test]
async fn a_long_wal_is_truncated_if_the_path_is_a_symlink_or_a_uri() {
    let folder = Folder::new();
    let _target = folder.store().await;
    let link = folder.path().join("link.db");
    std::os::unix::fs::symlink(folder.file(), &link).unwrap();
    let uri = format!("file:{}", folder.file().display());
    for (key, options) in [("link", SqliteStore::options(link)), ("uri", SqliteConnectOptions::new().filename(uri))] {
        let store = patient(SqlitePoolOptions::new().connect_lazy_with(options));
        store.check().await.unwrap();
        // SQLite reuses a WAL without shrinking it, so it ignores whatever follows the last commit.
        let wal = fs::OpenOptions::new().write(true).open(folder.path().join("shop.db-wal")).unwrap();
        wal.set_len(200 << 20).unwrap();

        claimed(&store, key).await;
        let length = wal.metadata().unwrap().len();
        assert!(length < 1 << 20, "{key}: the WAL has {length} bytes");
    }
}
