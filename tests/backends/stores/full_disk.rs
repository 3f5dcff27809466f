//! Each database store on a full disk: writes fail, no data is lost, and the store works again once there is space.

#![cfg(unix)]

use std::{
    fs,
    io::Write,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    process::Command,
};

use bytes::Bytes;
use http::Response;
use support::{
    calls::{DAY, answer, claim, claimed, completed, id, kept, told, until},
    sql::SqlPool,
};
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claimed, Fenced, State},
};

#[cfg(feature = "sqlite")]
#[ignore = "only root can mount a disk"]
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_sqlite_fails_writes_and_when_there_is_room_again_the_store_goes_on() {
    use tower_idempotency::SqliteStore;

    let folder = support::sqlite::Folder::new();
    let disk = Disk::mount(folder.path().join("disk"), "3m");
    let file = disk.path().join("shop.db");
    assert_goes_on(&SqliteStore::open(&file).await.unwrap(), &disk).await;
    let pool = sqlx::SqlitePool::connect_with(SqliteStore::options(&file)).await.unwrap();
    assert_eq!(pool.text("select integrity_check from pragma_integrity_check").await, "ok");
}

#[cfg(feature = "postgres")]
#[ignore = "only root can mount a disk"]
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_postgresql_fails_writes_and_when_there_is_room_again_the_store_goes_on() {
    let server = support::postgres::Server::own();
    let database = server.database().await;
    let pool = database.pool(4).await;
    let data = pool.text("show data_directory").await;
    // Only the table: PostgreSQL stops itself when there is no room for its log, as it must.
    let disk = Disk::mount(format!("{data}/../small"), "3m");
    let store = pool.store();
    store.migrate().await.unwrap();
    pool.run(&format!("create tablespace small location '{}'", disk.path().canonicalize().unwrap().display())).await;
    pool.run("alter table idempotency_keys set tablespace small").await;
    assert_goes_on(&store, &disk).await;
}

#[cfg(feature = "mysql")]
#[ignore = "only root can mount a disk"]
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_mariadb_fails_writes_and_when_there_is_room_again_the_store_goes_on() {
    use support::mysql::Server;

    assert!(!Server::is_mysql(), "this test needs MariaDB: MySQL crashes when there is no room for a table");
    let server = Server::own();
    let database = server.database().await;
    let pool = database.pool(4).await;
    let folder = pool.text("select concat(@@datadir, database())").await;
    let disk = Disk::mount(folder, "3m");
    let store = pool.store();
    store.migrate().await.unwrap();
    assert_goes_on(&store, &disk).await;
}

/// A claim that was made, and an answer that was kept, are there when the disk is full, and after it.
async fn assert_goes_on(store: &impl Store, disk: &Disk) {
    let begun = claimed(store, "begun").await;
    let done = claimed(store, "done").await;
    completed(store, "done", done, "{}").await;
    disk.fill();

    // Longer than what is left within pages that the database has.
    let long = StoredResponse::of(&Response::new(Bytes::from(vec![7; 500_000])));
    for _ in 0..3 {
        let error = store.complete(&id("begun"), begun, &long, DAY).await.unwrap_err();
        assert!(error.is_unavailable(), "{}", told(&error));
    }
    assert_eq!(kept(store, "done").await, Some(answer("{}")));
    let again = store.claim(&id("done"), &claim()).await;
    assert!(matches!(again, Ok(Claimed::Existing(_))), "{again:?}");
    let record = store.lookup(&id("begun")).await.unwrap().unwrap();
    assert!(record.token == begun && matches!(record.state, State::InFlight { .. }), "{record:?}");

    disk.free();
    // The first call may find a connection that failed.
    let complete = async || store.complete(&id("begun"), begun, &long, DAY).await.ok();
    assert_eq!(until("the disk has room", complete).await, Fenced::Applied);
    assert_eq!(kept(store, "begun").await, Some(long));
    let _ = claimed(store, "new").await;
}

/// A disk in memory of few bytes, unmounted when it is dropped.
struct Disk(PathBuf);

impl Disk {
    /// Mounts one at a folder, which is made if it is not there; it belongs to whom the folder above belongs.
    #[track_caller]
    fn mount(path: impl Into<PathBuf>, size: &str) -> Self {
        let path = path.into();
        fs::create_dir_all(&path).unwrap();
        let options = format!("size={size},mode=0700");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&path).output();
        let is_mounted = mounted.as_ref().is_ok_and(|mounted| mounted.status.success());
        assert!(is_mounted, "this test mounts a small disk, so run it as root on Linux: {mounted:?}");
        let above = fs::metadata(path.parent().expect("it is in a folder")).unwrap();
        chown(&path, Some(above.uid()), Some(above.gid())).unwrap();
        Self(path)
    }

    fn path(&self) -> &Path {
        &self.0
    }

    /// Writes until there is not one byte left.
    fn fill(&self) {
        let rest = fs::OpenOptions::new().create(true).append(true).open(self.0.join("rest")).unwrap();
        let mut piece = vec![7; 1 << 16];
        while !piece.is_empty() {
            if (&rest).write_all(&piece).is_err() {
                piece.truncate(piece.len() / 2);
            }
        }
    }

    fn free(&self) {
        fs::remove_file(self.0.join("rest")).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, since connections may close a moment later.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
