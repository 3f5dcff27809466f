//! What surrounds a SQLite file: the container that mounts it, the users who can read it, and a URL in place of its path.

#![cfg(unix)]

use std::{
    env, fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use sqlx::SqlitePool;
use support::{
    calls::{assert_mentions, claimed, completed, kept, told},
    process,
    slow_motion::within,
    sqlite::{DEFAULT_LOCK_TIME, Folder, patient, run},
};
use tower_idempotency::SqliteStore;

fn store_on(path: impl AsRef<Path>) -> SqliteStore {
    patient(SqlitePool::connect_lazy_with(SqliteStore::options(path)))
}

fn mode(file: impl AsRef<Path>) -> u32 {
    fs::metadata(file).unwrap().permissions().mode() & 0o777
}

fn create_with_mode(file: &Path, mode: u32) {
    fs::File::create(file).unwrap().set_permissions(fs::Permissions::from_mode(mode)).unwrap();
}

/// Migrates a file and writes to it. Returns the modes of the file, its WAL and the WAL's index.
async fn modes_in_use(file: PathBuf) -> [u32; 3] {
    let store = store_on(&file);
    store.migrate().await.unwrap();
    claimed(&store, "k").await;
    ["", "-wal", "-shm"].map(|suffix| mode(format!("{}{suffix}", file.display())))
}

#[tokio::test]
async fn only_its_owner_can_read_a_new_sqlite_file_unless_somebody_has_chosen_its_mode() {
    let folder = Folder::new();
    // A strict umask counts as a choice, and can leave the group its access.
    assert_eq!(modes_in_use(folder.path().join("new.db")).await.map(|mode| mode & 0o007), [0; 3]);
    for (before, after) in [(0o644, 0o600), (0o640, 0o640), (0o660, 0o660)] {
        let file = folder.path().join(format!("{before:o}.db"));
        create_with_mode(&file, before);
        assert_eq!(modes_in_use(file).await, [after; 3], "{before:o}");
    }
}

#[tokio::test]
async fn a_sqlite_file_that_has_tables_keeps_its_mode() {
    let folder = Folder::new();
    create_with_mode(&folder.file(), 0o644);
    run(&folder.pool().await, "create table orders (id integer)").await;
    assert_eq!(modes_in_use(folder.file()).await, [0o644; 3]);
}

#[tokio::test]
async fn a_url_in_place_of_a_sqlite_path_creates_no_file_and_is_not_printed() {
    // The working directory belongs to the whole process.
    if process::passed_alone(&[]) {
        return;
    }
    let folder = Folder::new();
    env::set_current_dir(folder.path()).unwrap();
    for url in [
        "sqlite:sesame.db",
        "sqlite://sesame.db?mode=rwc",
        "sqlite::memory:",
        "file:sesame.db",
        "shop.db?key=sesame",
        "Data Source=shop.db;Password=sesame",
        "postgres://shop:sesame@db.example/shop",
    ] {
        let store = store_on(url);
        let opened = within(DEFAULT_LOCK_TIME, SqliteStore::open(url)).await.map(drop);
        for error in [opened, store.migrate().await, store.check().await].map(Result::unwrap_err) {
            assert_mentions(&told(&error), &["URL", "SqliteStore::new"]);
            assert!(!format!("{} {error:?} {store:?}", told(&error)).contains("sesame"), "{error:?} {store:?}");
        }
        assert_eq!(fs::read_dir(".").unwrap().count(), 0, "{url}");
    }

    // A service may have kept its keys in a file with such a name.
    let stray = store_on(folder.path().join("sqlite:shop.db"));
    stray.migrate().await.unwrap();
    completed(&stray, "k", claimed(&stray, "k").await, "paid").await;
    assert!(kept(&store_on("sqlite:shop.db"), "k").await.is_some());
}

/// The module's name lets `just test` skip these tests where nothing can be mounted.
#[cfg(target_os = "linux")]
mod mounts {
    use std::process::Command;

    use support::{
        calls::{claim, id},
        sql::SqlPool,
    };
    use tower_idempotency::Store;

    use super::*;

    /// A bind mount, which ends when it is dropped.
    struct Mount(PathBuf);

    impl Mount {
        fn bind(source: &Path, target: PathBuf) -> Self {
            let mounted = Command::new("mount").arg("--bind").arg(source).arg(&target).output();
            let is_mounted = mounted.as_ref().is_ok_and(|mounted| mounted.status.success());
            assert!(is_mounted, "this test mounts a file, so run it as root on Linux: {mounted:?}");
            Self(target)
        }
    }

    impl Drop for Mount {
        fn drop(&mut self) {
            let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
        }
    }

    #[ignore = "only root can mount a file"]
    #[tokio::test]
    async fn a_sqlite_file_that_is_mounted_without_its_directory_is_refused_and_left_unchanged() {
        for is_migrated in [false, true] {
            let host = Folder::new();
            let pool = host.pool().await;
            run(&pool, "create table orders (id integer)").await;
            if is_migrated {
                run(&pool, &format!("pragma journal_mode = wal; {}", patient(pool.clone()).ddl())).await;
            }
            pool.close().await;
            let container = Folder::new();
            let file = container.path().join("my shop.db");
            fs::File::create(&file).unwrap();
            let _mount = Mount::bind(&host.file(), file.clone());

            let store = store_on(&file);
            let claimed = store.claim(&id("k"), &claim()).await.map(drop);
            for outcome in [store.migrate().await, store.migrate_receipts().await, store.check().await, claimed] {
                assert_mentions(&told(&outcome.unwrap_err()), &["mount the directory"]);
            }
            let mode = host.pool().await.text("select journal_mode from pragma_journal_mode").await;
            assert_eq!(mode, if is_migrated { "wal" } else { "delete" });
        }
    }

    #[ignore = "only root can mount a directory"]
    #[tokio::test]
    async fn a_sqlite_file_in_a_mounted_directory_is_accepted() {
        let host = Folder::new();
        let container = Folder::new();
        let _mount = Mount::bind(host.path(), container.path().to_owned());
        let store = container.store().await;
        completed(&store, "k", claimed(&store, "k").await, "paid").await;
        assert!(kept(&host.store().await, "k").await.is_some());
    }
}
