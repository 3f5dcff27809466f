//! Keeps SQLite's write-ahead log (WAL) from growing without a bound.
//!
//! SQLite appends each commit to the WAL, a file beside the database, and later copies it into the database. It can
//! start the WAL over only when nothing is reading from it. If reads overlap continuously, that moment never comes, and
//! the WAL fills the disk.
//!
//! So before the store sends a batch of writes, it calls [`Wal::truncate_if_large`]. During a truncation, new writes
//! wait until the current reads have ended, or until the truncation times out.

use std::{
    fs,
    path::PathBuf,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use sqlx::{AssertSqlSafe, SqliteConnection};

use super::connections::BUSY_TIMEOUT;

/// How far the WAL may grow before it is truncated, in bytes.
const MAX_GROWTH: u64 = 128 << 20;

/// How long a truncation waits for the current reads, in milliseconds.
const CHECKPOINT_TIMEOUT_MS: u32 = 2000;

/// The WAL of the store's database file.
#[derive(Debug)]
pub(super) struct Wal {
    /// The path of the WAL, which is known after the store's first check.
    path: OnceLock<PathBuf>,
    /// The size in bytes at which the WAL is truncated next. It guards no other memory, so `Relaxed` is enough.
    size_limit: AtomicU64,
}

impl Wal {
    pub(super) fn new() -> Self {
        Self { path: OnceLock::new(), size_limit: AtomicU64::new(MAX_GROWTH) }
    }

    /// Records that the WAL lies beside `database_file`, which has to be the file that SQLite has opened. The
    /// configured path would not do, because it may be a symlink to that file, or a URI.
    pub(super) fn set_database_file(&self, database_file: PathBuf) {
        let mut path = database_file.into_os_string();
        path.push("-wal");
        self.path.get_or_init(|| path.into());
    }

    /// Truncates the WAL if it has reached its size limit.
    pub(super) async fn truncate_if_large(&self, writer: &mut SqliteConnection) {
        if self.size() < self.size_limit.load(Ordering::Relaxed) {
            return;
        }

        // The write connection normally waits only briefly for a lock. Its timeout is raised for the truncation, and
        // then set back. A failure is ignored, because the caller's writes do not depend on the truncation.
        let truncate = format!(
            "pragma busy_timeout = {CHECKPOINT_TIMEOUT_MS}; pragma wal_checkpoint(truncate); pragma busy_timeout = {}",
            BUSY_TIMEOUT.as_millis()
        );
        let _ = sqlx::raw_sql(AssertSqlSafe(truncate)).execute(writer).await;

        // If a long read has prevented the truncation, the WAL may grow by the same amount again. Otherwise every
        // further batch would wait for that read too.
        self.size_limit.store(self.size() + MAX_GROWTH, Ordering::Relaxed);
    }

    /// Returns the size of the WAL in bytes, or 0 if that is unknown.
    fn size(&self) -> u64 {
        let Some(path) = self.path.get() else { return 0 };
        fs::metadata(path).map_or(0, |metadata| metadata.len())
    }
}
