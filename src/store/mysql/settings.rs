//! Gives the store's statements the session settings that they rely on, and restores the session afterwards.
//!
//! The store may borrow a connection from the application, whose settings can be anything. The store needs these
//! settings:
//!
//! * Foreign key checks are on, because deleting a key's row has to cascade to the rows that depend on it.
//! * The wait for a row lock is one second. Many requests share a transaction, and one locked row delays them all.
//! * The wait for a table lock and the time of a statement are limited. Suppose that a backup locks all tables. Each
//!   call times out in the store, but its thread would keep waiting on the server, until `max_connections` is reached.
//!
//! The connection has to return to its pool unchanged. So [`apply_during`] makes a message (a text with several
//! statements) save the old values in session variables first, and restore them last. MariaDB also has a cheaper way
//! for a single statement, [`statement_prefix`].
//!
//! A new setting has to be added in three places: [`apply_before`], [`RESTORE`] and [`statement_prefix`].

use std::time::Duration;

use super::{
    dialect::Product,
    protocol::{Message, TAG},
};

/// Ends a `select` with the largest possible limit. That overrides the session's `sql_select_limit`, which hides rows.
pub(super) const NO_LIMIT: &str = "limit 18446744073709551615";

/// How much longer the server waits than the store, so that the store times out first.
const TIMEOUT_MARGIN_SECONDS: u64 = 2;

/// The longest timeout that the server accepts.
const MAX_TIMEOUT_SECONDS: u64 = 365 * 24 * 60 * 60;

/// The timeouts that the server enforces for the statements of a message.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    /// How long a statement may wait for a lock on a whole table.
    pub(super) table_lock_seconds: u64,
    /// How long a statement may take, where 0 means no limit. Only MariaDB enforces this.
    pub(super) statement_seconds: u64,
}

impl Timeouts {
    /// Returns timeouts that expire shortly after the store's own time limit.
    pub(super) fn after(time_limit: Duration) -> Self {
        let seconds = time_limit.as_secs().saturating_add(TIMEOUT_MARGIN_SECONDS).min(MAX_TIMEOUT_SECONDS);
        Self { table_lock_seconds: seconds, statement_seconds: seconds }
    }
}

/// Makes a message run with the store's settings, and restore the session's own settings at its end.
pub(super) fn apply_during(message: Message, timeouts: Timeouts) -> Message {
    restore_after(apply_before(message, timeouts))
}

/// Starts a message with one statement that saves the session's settings, and applies those of the store.
///
/// The statement also limits how long the server waits for the next statement (`wait_timeout`). The server therefore
/// releases a transaction's locks if its commit never comes, because the process is stopped or the network is gone.
///
/// Only MariaDB executes the comment that starts with `/*M!`. MySQL has no `max_statement_time`.
///
/// This has to stay one statement, because `Table::transact` skips a fixed number of replies.
pub(super) fn apply_before(message: Message, timeouts: Timeouts) -> Message {
    let Timeouts { table_lock_seconds, statement_seconds } = timeouts;
    let apply = format!(
        "{TAG}set @tower_idempotency_pause = @@session.wait_timeout, \
         @tower_idempotency_row = @@session.innodb_lock_wait_timeout, \
         @tower_idempotency_lock = @@session.lock_wait_timeout, \
         @tower_idempotency_keys = @@session.foreign_key_checks, \
         session foreign_key_checks = 1, \
         session wait_timeout = 10, \
         session innodb_lock_wait_timeout = 1, \
         session lock_wait_timeout = {table_lock_seconds} \
         /*M!100600 , @tower_idempotency_statement = @@session.max_statement_time, \
         session max_statement_time = {statement_seconds} */"
    );
    message.preceded_by(&apply).restoring_settings_on_error()
}

/// Restores the settings that [`apply_before`] has saved.
pub(super) const RESTORE: &str = "set session wait_timeout = @tower_idempotency_pause, \
    session foreign_key_checks = @tower_idempotency_keys, \
    session innodb_lock_wait_timeout = @tower_idempotency_row, \
    session lock_wait_timeout = @tower_idempotency_lock \
    /*M!100600 , session max_statement_time = @tower_idempotency_statement */";

/// Ends a message with [`RESTORE`].
pub(super) fn restore_after(message: Message) -> Message {
    message.followed_by(RESTORE).restoring_settings_on_error()
}

/// Returns the prefix that applies the store's settings to one statement, or `None` on MySQL, which has no such syntax.
///
/// With the prefix, a message needs fewer statements than with [`apply_during`], so the server sends fewer replies that
/// wake the client.
pub(super) fn statement_prefix(product: Product, timeouts: Timeouts) -> Option<String> {
    let Product::MariaDb { has_snapshot_isolation } = product else {
        return None;
    };

    // The store may write a key's row at the end of a handler's transaction. Meanwhile, it has kept updating that row
    // on another connection, to show that the handler is alive. Snapshot isolation would reject the write, because the
    // row has changed since the transaction's first read.
    let without_snapshot = if has_snapshot_isolation { "innodb_snapshot_isolation = off, " } else { "" };
    let Timeouts { table_lock_seconds, statement_seconds } = timeouts;
    Some(format!(
        "set statement {without_snapshot}foreign_key_checks = 1, innodb_lock_wait_timeout = 1, \
         lock_wait_timeout = {table_lock_seconds}, max_statement_time = {statement_seconds} for "
    ))
}
