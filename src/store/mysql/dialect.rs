//! Tells the SQL code that all databases share how a MySQL or MariaDB table is named, and what its errors mean.
//!
//! The store may borrow connections from the application's pool. If a handler has run `use other_db` on one of them, a
//! bare table name would lead to the wrong database. So the store's first call *resolves* the table: `schema` asks the
//! server which database has it, and this module caches the answer as [`Resolved`]. Statements then name both the
//! database and the table.
//!
//! The application may also give its pool connect options that name another database. The pool has then *moved*, and
//! the next call resolves the table again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::AtomicBool};

use sqlx::{AssertSqlSafe, Error, MySql, MySqlConnection};

use super::{
    errors::{self, NO_SUCH_TABLE},
    protocol::TAG,
    session::{BEGIN_READ_WRITE, ROLLBACK},
    shared_check::SharedCheck,
};
use crate::store::{
    StoreError,
    sql::{
        explain_missing_table, mysql_number,
        receipts::Receipts,
        server::{self, Dialect},
    },
};

/// A records table on MySQL or MariaDB, with its settings and connections.
pub(super) type Table = server::Table<MySqlDialect>;

/// The state that is specific to a MySQL or MariaDB store.
#[derive(Clone, Default)]
pub(super) struct MySqlDialect {
    /// What the store has found out about its table, or `None` before its first call.
    resolved: Arc<Mutex<Option<Arc<Resolved>>>>,
}

/// What the store knows about its table and its server.
#[derive(Debug)]
pub(super) struct Resolved {
    /// The database that contains the table.
    pub(super) database: String,
    /// The quoted name of the table, with its database.
    pub(super) name: Arc<str>,
    /// The database that the pool's connect options named when the table was resolved.
    pub(super) pool_database: Option<String>,
    pub(super) product: Product,
    /// The server's `max_allowed_packet`, which limits the size of a message.
    pub(super) max_message_bytes: usize,
    /// What is known about the optional table of receipts, whose rows prove that a handler's transaction has committed.
    pub(super) receipts: Receipts,
    /// Whether the user is known to have the privilege to read any receipts that exist.
    pub(super) sees_receipts: AtomicBool,
    /// Lets concurrent calls share the query that sets `sees_receipts`.
    pub(super) receipts_check: SharedCheck,
}

/// The kind of server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Product {
    MySql,
    MariaDb {
        /// Whether the server has the setting `innodb_snapshot_isolation`, which the store has to turn off.
        has_snapshot_isolation: bool,
    },
}

impl Product {
    pub(super) fn is_mariadb(self) -> bool {
        matches!(self, Self::MariaDb { .. })
    }

    pub(super) fn has_snapshot_isolation(self) -> bool {
        matches!(self, Self::MariaDb { has_snapshot_isolation: true })
    }
}

impl Dialect for MySqlDialect {
    type Database = MySql;
    type Resolved = Resolved;

    fn name(table: &Table) -> String {
        let options = table.connections.application.connect_options();
        match table.database(options.get_database()) {
            Some(database) => table.name_in(&database),
            None => format!("`{}`", table.unqualified_name),
        }
    }

    async fn resolve(table: &Table) -> Result<Arc<Resolved>, StoreError> {
        match table.still_resolved() {
            Some(resolved) => Ok(resolved),
            // This is rare, and without a box it would enlarge the future of every call.
            None => Box::pin(table.resolve_from_server()).await,
        }
    }

    fn is_resolved(table: &Table) -> bool {
        table.still_resolved().is_some()
    }

    fn unresolve(&mut self) {
        // This makes a new cache instead of emptying the old one, which other clones of the store still use.
        self.resolved = Arc::default();
    }

    fn receipts(resolved: &Resolved) -> &Receipts {
        &resolved.receipts
    }

    /// Begins and rolls back an empty read-write transaction.
    ///
    /// Never returns `false`, because a read-only server responds with an error.
    async fn can_write(connection: &mut MySqlConnection) -> Result<bool, Error> {
        let empty_transaction = format!("{TAG}{BEGIN_READ_WRITE}; {ROLLBACK}");
        sqlx::raw_sql(AssertSqlSafe(empty_transaction)).execute(connection).await?;
        Ok(true)
    }

    fn convert_error(table: &Table, error: Error) -> StoreError {
        if mysql_number(&error) == Some(NO_SUCH_TABLE) {
            return StoreError::unavailable(explain_missing_table("MySqlStore", &table.name(), Some(error)));
        }
        errors::classify(error)
    }

    fn is_about_values(error: &Error) -> bool {
        errors::is_about_values(error)
    }
}

impl Table {
    /// Returns the quoted name that the table has in this database.
    pub(super) fn name_in(&self, database: &str) -> String {
        format!("`{}`.`{}`", database.replace('`', "``"), self.unqualified_name)
    }

    /// Returns the table's database. `pool_database` is the database that the pool's connect options now name.
    ///
    /// A configured schema wins. Otherwise this is the cached database, or the pool's new one if the pool has moved.
    /// `None` means that neither is known, and the table is then resolved in the current database of the session.
    pub(super) fn database(&self, pool_database: Option<&str>) -> Option<String> {
        if let Some(configured) = &self.schema {
            return Some(configured.clone());
        }

        let resolved = self.last_resolved()?;
        let has_pool_moved = resolved.pool_database.as_deref() != pool_database;
        if has_pool_moved { pool_database.map(str::to_owned) } else { Some(resolved.database.clone()) }
    }

    /// Returns what is known about the table, even if the pool has since moved to another database.
    pub(super) fn last_resolved(&self) -> Option<Arc<Resolved>> {
        self.lock_resolved().clone()
    }

    /// Returns what is known about the table, unless the pool has since moved to another database.
    fn still_resolved(&self) -> Option<Arc<Resolved>> {
        let options = self.connections.application.connect_options();
        self.last_resolved().filter(|resolved| resolved.pool_database.as_deref() == options.get_database())
    }

    /// Caches what was found out about the table, and returns the cached value.
    ///
    /// If another call has already resolved the table for the same database, that call's value stays.
    pub(super) fn cache_resolved(&self, resolved: Resolved) -> Arc<Resolved> {
        let mut cached = self.lock_resolved();
        if let Some(earlier) = cached.as_ref()
            && earlier.pool_database == resolved.pool_database
        {
            return Arc::clone(earlier);
        }
        Arc::clone(cached.insert(Arc::new(resolved)))
    }

    fn lock_resolved(&self) -> MutexGuard<'_, Option<Arc<Resolved>>> {
        self.dialect.resolved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
