//! Keeps the write-ahead log (WAL) from growing without a bound.
//!
//! SQLite restarts the WAL only when nothing is reading, which never happens if reads overlap continuously. So
//! `batch.rs` calls [`Wal::truncate_if_large`] before it sends a batch. During a truncation, new writes wait until the
//! current reads have ended, or until the truncation times out.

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
    /// The size in bytes at which the WAL is truncated next.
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
