//! Adds missing indexes and constraints to the tables, without blocking writes.
//!
//! Writes queue behind a request for a metadata lock. So on MariaDB, a migration usually does not wait for that lock at
//! all. On MySQL, it waits for one second, which is the server's minimum.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    protocol::Message,
    session::{NO_SUCH_TABLE, Table, number_of},
    statements::{SETTINGS, TAG},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        repair::{
            Flaw,
            pauses::{OPTIONAL_TIMEOUT, pause, skipped},
        },
        rows::Columns,
    },
};

const TOKEN_COMMENT: &str = "the run that owns the record";

/// Appended to the comment of the column `token` if a receipts table exists. The server hides that table from a user
/// who has no privileges on it.
const HAS_RECEIPTS: &str = ", and may add receipts";

pub(super) const TABLE_DENIED: u16 = 1142;

/// The errors for a constraint name that is already taken.
const NAME_TAKEN: [u16; 5] = [1005, 1022, 1061, 1823, 1826];

/// More changes than a migration ever needs. The limit prevents an ineffective change from being repeated forever.
const MAX_CHANGES: u32 = 32;

const BUILD_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The next statement of a migration. The flaw is `None` if the store works without it.
type Change = (Option<Flaw>, String);

enum Definition {
    /// In lower case and without quotes, which depend on the session.
    Text(String),
    Missing,
    Denied,
}

impl Table {
    /// Fails if the tables lack something that the store needs.
    pub(super) async fn check_structure(&self) -> Result<(), StoreError> {
        self.next_change(false, 0)
            .await?
            .and_then(|change| change.0)
            .map_or(Ok(()), |flaw| Err(flaw.error(&self.name())))
    }

    /// Returns whether the records table's comment says that a receipts table exists.
    pub(super) async fn is_marked(&self) -> Result<bool, StoreError> {
        Ok(matches!(self.definition(&self.name()).await?, Definition::Text(text) if text.contains(HAS_RECEIPTS)))
    }

    pub(super) fn mark(&self, has_receipts: bool) -> String {
        let name = self.name();
        let end = if has_receipts { HAS_RECEIPTS } else { "" };
        format!(
            "alter table {name} modify token binary(16) not null comment '{TOKEN_COMMENT}{end}', algorithm = inplace"
        )
    }

    /// Makes all changes. Other instances may do the same, so a statement may fail because its work is done.
    pub(super) async fn repair(&self, with_receipts: bool) -> Result<(), StoreError> {
        let name = self.name();
        let is_mariadb = self.resolve().await?.limits.is_some();
        let mut first_try = Instant::now();
        let mut changes = 0;
        let mut tries = 0;
        let mut suffix = 0;
        while let Some(change) = self.next_change(with_receipts, suffix).await? {
            tries += 1;
            // On MariaDB, every 20th try waits for the lock, because a busy table may never be unlocked. An index build
            // always waits, because it needs the lock at its end, and its work would otherwise be lost.
            let waits = !is_mariadb || tries % 20 == 0 || change.1.ends_with("lock = none");
            let last_try = Instant::now();
            let outcome = if changes < MAX_CHANGES {
                self.alter(&change.1, waits).await
            } else {
                Err(StoreError::unavailable("the change has no effect"))
            };
            let Err(error) = outcome else {
                first_try = Instant::now();
                changes += 1;
                continue;
            };
            if matches!(error.retry(), Retry::RowLocked | Retry::Conflict)
                && (change.0.is_some() || first_try.elapsed() < OPTIONAL_TIMEOUT)
            {
                pause(&name, first_try, last_try).await?;
            } else if self.next_change(with_receipts, suffix).await?.as_ref() != Some(&change) {
                changes += 1;
            } else if number_of(&error).is_some_and(|number| NAME_TAKEN.contains(&number)) {
                suffix += 1;
                changes += 1;
            } else if let Some(flaw) = change.0 {
                return Err(flaw.unrepaired(&name, error));
            } else {
                skipped(&name, "update the index on purge_at or the comments of");
                break;
            }
        }
        Ok(())
    }

    /// Fails with the server's error if the user may not create the receipts table. A repair skips that table then,
    /// because the server hides whether it exists.
    pub(super) async fn try_creating_receipts(&self) -> Result<(), StoreError> {
        self.alter(&self.create_receipts(&format!("{}_record", self.table)), false).await
    }

    /// Without `foreign_key_checks`, a foreign key is added without copying the table, and receipts without a record
    /// stay.
    async fn alter(&self, statement: &str, waits: bool) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        let seconds = i64::from(waits);
        // The lock wait has a timeout, but the statement has none.
        let settings = SETTINGS.replacen('?', &seconds.to_string(), 1).replace('?', "0");
        let text = format!(
            "set session foreign_key_checks = 0, session innodb_lock_wait_timeout = {seconds}; {TAG}{statement}"
        );
        let message = Message::plain(text).after_settings(&settings).restoring_settings();
        self.send(&mut session, BUILD_TIMEOUT, message).await.map(drop)
    }

    /// Returns the most urgent change. `suffix` is appended to the name of a new foreign key, because a renamed table
    /// may still hold the usual name.
    async fn next_change(&self, with_receipts: bool, suffix: u32) -> Result<Option<Change>, StoreError> {
        self.resolve().await?;
        let records = self.name();
        let receipts = self.receipts_name();
        let table = &self.table;
        let Definition::Text(definition) = self.definition(&records).await? else { return Ok(None) };
        let change = |flaw, statement| Ok(Some((flaw, statement)));
        if !definition.contains("primary key (scope,idempotency_key)") {
            let add = format!("alter table {records} add primary key (scope, idempotency_key), lock = none");
            return change(Some(Flaw::NoKey), add);
        }
        let constraint = if suffix == 0 { format!("{table}_record") } else { format!("{table}_record{suffix}") };
        let has_receipts = match self.definition(&receipts).await? {
            Definition::Missing if with_receipts => {
                return change(Some(Flaw::Untied), self.create_receipts(&constraint));
            }
            Definition::Text(text) if text.contains("name_hash") => {
                let key = "scope,idempotency_key,created_at,name_hash";
                if !text.contains(&format!("primary key ({key})")) {
                    let add = format!("alter table {receipts} add primary key ({key}), lock = none");
                    return change(Some(Flaw::ReceiptsWithoutKey), add);
                }
                let ties = text
                    .lines()
                    .filter_map(|line| line.split_once(" foreign key (scope, idempotency_key) references "));
                let (good, stale): (Vec<_>, Vec<_>) = ties.partition(|(_, target)| {
                    target.starts_with(&format!("{table} (")) && target.contains("on delete cascade")
                });
                if good.is_empty() {
                    let add = format!(
                        "alter table {receipts} add constraint `{constraint}` foreign key (scope, idempotency_key) \
                         references {records} (scope, idempotency_key) on delete cascade, algorithm = inplace"
                    );
                    return change(Some(Flaw::Untied), add);
                }
                if let Some((name, _)) = stale.first() {
                    let name = name.trim().trim_start_matches("constraint ");
                    return change(Some(Flaw::Untied), format!("alter table {receipts} drop foreign key `{name}`"));
                }
                Some(true)
            }
            Definition::Text(_) | Definition::Missing => Some(false),
            Definition::Denied => None,
        };
        if !definition.contains(" (purge_at") {
            return change(None, format!("alter table {records} add key purge_at (purge_at), lock = none"));
        }
        let is_marked = definition.contains(HAS_RECEIPTS);
        Ok(has_receipts
            .filter(|has_receipts| *has_receipts != is_marked)
            .map(|has_receipts| (None, self.mark(has_receipts))))
    }

    /// `information_schema` hides constraints from a user who may only read the table.
    async fn definition(&self, table: &str) -> Result<Definition, StoreError> {
        match self.transact(&mut self.acquire().await?, Message::plain(format!("{TAG}show create table {table}"))).await
        {
            Ok(replies) => {
                let row = replies.iter().find_map(|reply| reply.rows.first());
                let text = row.map_or(Ok(None), |row| row.bytes(1))?.unwrap_or_default();
                Ok(Definition::Text(String::from_utf8_lossy(&text).replace(['`', '"'], "").to_lowercase()))
            }
            Err(error) if number_of(&error) == Some(NO_SUCH_TABLE) => Ok(Definition::Missing),
            Err(error) if number_of(&error) == Some(TABLE_DENIED) => Ok(Definition::Denied),
            Err(error) => Err(error),
        }
    }
}
