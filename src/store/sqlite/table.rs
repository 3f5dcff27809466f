//! The state of one SQLite store: its table, its statements and its connections.
//!
//! `SqliteStore` is a handle to a [`Table`]. The other modules of the store add the methods for their subjects to this
//! type, so that each statement stands beside the code that sends it.
//!
//! The *records table* has a row for each idempotency key. The optional *receipts table* has a row for each transaction
//! that `Attempt::commit` has committed.

use std::path::Path;
#[cfg(unix)]
use std::sync::OnceLock;

use tokio::sync::OnceCell;

use super::{
    connections::{Connections, Settings},
    file::is_like_a_url,
    statements::Statements,
    wal::Wal,
};
use crate::store::{StoreError, home::Home, sql::receipts::Receipts};

/// A table of records in a SQLite file, and the connections to that file.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) settings: Settings,
    /// The name of the table, without quotes. It is a valid identifier, so it is safe to put into SQL text.
    pub(super) name: String,
    pub(super) statements: Statements,
    /// Whether the receipts table exists, and the reads that are waiting for it.
    pub(super) receipts: Receipts,
    /// Decides where the store's work runs: on the caller's Tokio runtime, or on a dedicated thread once a second
    /// runtime has called.
    pub(super) home: Home,
    /// Set once the check before the store's first call has passed.
    checked: OnceCell<()>,
    /// The inode that the first check found at the configured path, or `None` if no file had that path. Later checks
    /// compare with it, to notice that the file was replaced.
    #[cfg(unix)]
    pub(super) inode: OnceLock<Option<u64>>,
    /// Watches the size of SQLite's write-ahead log.
    pub(super) wal: Wal,
    pub(super) connections: Connections,
}

impl Table {
    /// Prepares the statements and the connection pools. Opens no connection.
    pub(super) fn new(settings: Settings, name: String) -> Self {
        Self {
            statements: Statements::new(&quote(&name)),
            receipts: Receipts::default(),
            home: Home::default(),
            checked: OnceCell::new(),
            #[cfg(unix)]
            inode: OnceLock::new(),
            wal: Wal::new(),
            connections: Connections::new(&settings),
            settings,
            name,
        }
    }

    /// Checks the file and the table, unless an earlier call has done so. Concurrent callers share one check, and a
    /// check that has failed is repeated by the next call.
    pub(super) async fn check_once(&self) -> Result<(), StoreError> {
        self.checked.get_or_try_init(|| self.check()).await?;
        Ok(())
    }

    /// Returns the name of the records table for use in statements and messages.
    pub(super) fn quoted_name(&self) -> String {
        quote(&self.name)
    }

    /// Returns the name of the receipts table for use in statements and messages.
    pub(super) fn quoted_receipts_name(&self) -> String {
        quote(&self.receipts_name())
    }

    /// Returns the name of the receipts table, without quotes.
    pub(super) fn receipts_name(&self) -> String {
        format!("{}_receipts", self.name)
    }

    /// Returns the configured path of the file, which may be a symlink or a URI.
    pub(super) fn path(&self) -> &Path {
        self.settings.connect_options.get_filename()
    }

    /// Returns the path for use in messages. Returns `None` if it is probably a URL, which can contain a password: it
    /// looks like one, and no file has that name.
    pub(super) fn printable_path(&self) -> Option<&Path> {
        let path = self.path();

        // `file::options` puts `./` before a path that starts with `file:`, which would hide that prefix from the test.
        let original_path = path.strip_prefix(".").unwrap_or(path);
        if is_like_a_url(original_path) && !path.exists() {
            return None;
        }
        Some(path)
    }
}

fn quote(name: &str) -> String {
    format!("\"{name}\"")
}
