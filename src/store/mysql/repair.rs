//! Adds missing indexes and constraints to the store's tables, while the application keeps writing to them.
//!
//! The store has a *records* table, with a row for each idempotency key. It may also have a *receipts* table, whose
//! rows prove that a handler's transaction has committed, and which a foreign key deletes with their record. A table
//! that an administrator has swapped or restored may have lost its keys. Without the primary key, for example, two
//! requests could both insert the same idempotency key, and both run.
//!
//! [`Table::repair`] reads `show create table`, makes the first change from this list that is needed, and repeats that:
//!
//! 1. Add the primary key of the records.
//! 2. Create the receipts table, if the caller asks for it.
//! 3. Add the primary key of the receipts, add their foreign key, and drop any foreign key to another table.
//! 4. Optional: add the index on `purge_at`.
//! 5. Optional: correct the [`ReceiptsNote`].
//!
//! [`Table::check_structure`] changes nothing, and fails if a change that is not optional is needed.
//!
//! While `alter table` waits for its metadata lock, all writes queue behind it. So a change waits for at most a second,
//! and is tried again after a pause.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    dialect::{Product, Table},
    errors::{NO_SUCH_TABLE, TABLE_ACCESS_DENIED, error_number},
    protocol::{Message, TAG},
    settings::{self, Timeouts},
};
use crate::store::{
    StoreError,
    error::Retry,
    sql::{
        repair::{
            Flaw,
            pauses::{OPTIONAL_TIMEOUT, pause, warn_skipped},
        },
        rows::Columns,
    },
};

/// More changes than a migration ever needs. The limit prevents an ineffective change from being repeated forever.
const MAX_CHANGES: u32 = 32;

/// On MariaDB, most tries do not wait for the metadata lock. One in this many does, because a busy table may never be
/// free.
const TRIES_PER_LOCK_WAIT: u32 = 20;

/// How long the store waits for one change, which may build an index on a large table.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// The errors for a constraint name that is already taken.
const NAME_TAKEN: [u16; 5] = [
    1005, // ER_CANT_CREATE_TABLE
    1022, // ER_DUP_KEY
    1061, // ER_DUP_KEYNAME
    1823, // ER_FK_FAIL_ADD_SYSTEM
    1826, // ER_FK_DUP_NAME
];

/// The column of `show create table` that has the definition.
const DEFINITION_COLUMN: usize = 1;

/// The comment of the column `token`, without the [`RECEIPTS_NOTE`]. The `create table` in `schema` has the same text.
const TOKEN_COMMENT: &str = "the run that owns the record";

/// Ends the comment of the column `token` if a receipts table exists.
///
/// Existing tables are searched for this text, so a new wording would miss their notes.
const RECEIPTS_NOTE: &str = ", and may add receipts";

/// Whether a column comment in the records table says that a receipts table exists.
///
/// The server hides the receipts table from a user without privileges on it. That user can still read the comment, so
/// the store's `check` can report the missing privilege.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiptsNote {
    Present,
    Absent,
}

/// What a repair does if there is no receipts table.
#[derive(Clone, Copy)]
pub(super) enum MissingReceipts {
    Create,
    Ignore,
}

/// The next statement of a migration.
#[derive(PartialEq)]
struct Change {
    /// The flaw that the statement fixes, or `None` if the store works without the change.
    flaw: Option<Flaw>,
    statement: String,
}

/// How long a change waits for its locks.
#[derive(Clone, Copy)]
enum LockWait {
    /// No wait on MariaDB, and a second on MySQL, which has no shorter timeout.
    Shortest,
    OneSecond,
}

/// What the server has returned for `show create table`.
enum Definition {
    /// The `create table` statement, in lower case and without quotes, because their style depends on the session.
    Text(String),
    Missing,
    Denied,
}

impl Table {
    /// Makes all changes that the tables need. Other instances may do the same concurrently.
    pub(super) async fn repair(&self, missing_receipts: MissingReceipts) -> Result<(), StoreError> {
        let name = self.name();
        let product = self.resolve().await?.product;

        // `first_try` limits the waiting for locks, and starts again after each successful change.
        let mut first_try = Instant::now();
        let mut tries = 0;
        // This also counts the failures after which the loop goes on without a pause, so that those cannot repeat
        // forever.
        let mut changes = 0;
        let mut taken_names = 0;

        while let Some(change) = self.next_change(missing_receipts, taken_names).await? {
            tries += 1;
            let last_try = Instant::now();
            let result = if changes < MAX_CHANGES {
                self.alter(&change.statement, change.lock_wait(product, tries)).await
            } else {
                Err(StoreError::unavailable("the change has no effect"))
            };
            let Err(error) = result else {
                first_try = Instant::now();
                changes += 1;
                continue;
            };

            let is_locked = matches!(error.retry(), Retry::RowLocked | Retry::Conflict);
            if is_locked && change.is_worth_another_try(first_try) {
                pause(&name, first_try, last_try).await?;
                continue;
            }

            // The statement also fails if another instance has just made the same change.
            let is_still_needed = self.next_change(missing_receipts, taken_names).await?.as_ref() == Some(&change);
            if !is_still_needed {
                changes += 1;
                continue;
            }

            // The old table of a swap may still hold the name of the foreign key. The next try uses a numbered name.
            let is_name_taken = error_number(&error).is_some_and(|number| NAME_TAKEN.contains(&number));
            if is_name_taken {
                taken_names += 1;
                changes += 1;
                continue;
            }

            if let Some(flaw) = change.flaw {
                return Err(flaw.unrepaired(&name, error));
            }
            // Optional changes come last, so the store has all that it needs. The table's name follows this text.
            warn_skipped(&name, "update the index on purge_at or the comments of");
            break;
        }
        Ok(())
    }

    /// Fails if the tables lack something that the store needs.
    pub(super) async fn check_structure(&self) -> Result<(), StoreError> {
        let taken_names = 0;
        match self.next_change(MissingReceipts::Ignore, taken_names).await? {
            Some(Change { flaw: Some(flaw), .. }) => Err(flaw.error(&self.name())),
            Some(Change { flaw: None, .. }) | None => Ok(()),
        }
    }

    /// Creates the receipts table, or fails with the server's error if the user may not create it.
    ///
    /// A repair skips the receipts table for such a user, because the server hides whether that table exists.
    pub(super) async fn try_creating_receipts(&self) -> Result<(), StoreError> {
        let create = self.create_receipts_statement(&self.foreign_key_name());
        self.alter(&create, LockWait::Shortest).await
    }

    /// Returns whether the records table notes that a receipts table exists.
    pub(super) async fn has_receipts_note(&self) -> Result<bool, StoreError> {
        let definition = self.read_definition(&self.name()).await?;
        Ok(matches!(definition, Definition::Text(text) if text.contains(RECEIPTS_NOTE)))
    }

    /// Returns the statement that adds or removes the note that a receipts table exists.
    pub(super) fn receipts_note_statement(&self, note: ReceiptsNote) -> String {
        let name = self.name();
        let note = match note {
            ReceiptsNote::Present => RECEIPTS_NOTE,
            ReceiptsNote::Absent => "",
        };
        format!(
            "alter table {name} modify token binary(16) not null comment '{TOKEN_COMMENT}{note}', algorithm = inplace"
        )
    }

    /// Returns the most urgent change, or `None` if nothing is missing or the records table cannot be inspected.
    ///
    /// `taken_names` counts the names that the server has rejected for a new foreign key.
    async fn next_change(
        &self,
        missing_receipts: MissingReceipts,
        taken_names: u32,
    ) -> Result<Option<Change>, StoreError> {
        self.resolve().await?;
        let names = Names::new(self, taken_names);

        let Definition::Text(records) = self.read_definition(&names.records).await? else {
            return Ok(None);
        };
        if !records.contains("primary key (scope,idempotency_key)") {
            let add = format!("alter table {} add primary key (scope, idempotency_key), lock = none", names.records);
            return Ok(Some(Change::required(Flaw::NoKey, add)));
        }

        // This is `None` if the store cannot tell whether a receipts table exists. The note then stays as it is.
        let correct_note = match (self.read_definition(&names.receipts).await?, missing_receipts) {
            (Definition::Missing, MissingReceipts::Create) => {
                let create = self.create_receipts_statement(&names.foreign_key);
                return Ok(Some(Change::required(Flaw::ReceiptsUnlinked, create)));
            }
            (Definition::Missing, MissingReceipts::Ignore) => Some(ReceiptsNote::Absent),
            (Definition::Text(receipts), _) if receipts.contains("name_hash") => {
                if let Some(change) = next_receipts_change(&names, &receipts) {
                    return Ok(Some(change));
                }
                Some(ReceiptsNote::Present)
            }
            // The table has the right name, but belongs to another application.
            (Definition::Text(_), _) => Some(ReceiptsNote::Absent),
            (Definition::Denied, _) => None,
        };

        // This matches any index whose first column is `purge_at`, whatever its name is.
        if !records.contains(" (purge_at") {
            let add = format!("alter table {} add key purge_at (purge_at), lock = none", names.records);
            return Ok(Some(Change::optional(add)));
        }

        let current_note = if records.contains(RECEIPTS_NOTE) { ReceiptsNote::Present } else { ReceiptsNote::Absent };
        match correct_note {
            Some(note) if note != current_note => Ok(Some(Change::optional(self.receipts_note_statement(note)))),
            _ => Ok(None),
        }
    }

    /// Reads the definition of a table. `information_schema` would hide constraints from a user who may only read it.
    async fn read_definition(&self, table: &str) -> Result<Definition, StoreError> {
        let mut session = self.acquire().await?;
        let show = Message::from_sql(format!("{TAG}show create table {table}"));
        let replies = match self.transact(&mut session, show).await {
            Ok(replies) => replies,
            Err(error) if error_number(&error) == Some(NO_SUCH_TABLE) => return Ok(Definition::Missing),
            Err(error) if error_number(&error) == Some(TABLE_ACCESS_DENIED) => return Ok(Definition::Denied),
            Err(error) => return Err(error),
        };

        let bytes = match replies.iter().find_map(|reply| reply.rows.first()) {
            Some(row) => row.bytes(DEFINITION_COLUMN)?.unwrap_or_default(),
            None => Vec::new(),
        };
        let text = String::from_utf8_lossy(&bytes).replace(['`', '"'], "").to_lowercase();
        Ok(Definition::Text(text))
    }

    /// Sends a statement that changes a table. The server limits only its wait for locks, and not its work.
    async fn alter(&self, statement: &str, lock_wait: LockWait) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        let seconds = match lock_wait {
            LockWait::Shortest => 0,
            LockWait::OneSecond => 1,
        };

        // With `foreign_key_checks` off, the server adds a foreign key without copying the table. It also accepts
        // existing receipts whose record is gone.
        let message = Message::from_sql(format!(
            "set session foreign_key_checks = 0, session innodb_lock_wait_timeout = {seconds}; {TAG}{statement}"
        ));
        let message = settings::apply_during(message, Timeouts { table_lock_seconds: seconds, statement_seconds: 0 });
        self.send(&mut session, CHANGE_TIMEOUT, message).await?;
        Ok(())
    }
}

/// Returns the most urgent change to the receipts table, given the text of its [`Definition`].
fn next_receipts_change(names: &Names<'_>, definition: &str) -> Option<Change> {
    let Names { records, receipts, foreign_key, .. } = names;

    let key_columns = "scope,idempotency_key,created_at,name_hash";
    if !definition.contains(&format!("primary key ({key_columns})")) {
        let add = format!("alter table {receipts} add primary key ({key_columns}), lock = none");
        return Some(Change::required(Flaw::ReceiptsWithoutKey, add));
    }

    let foreign_keys: Vec<_> = definition.lines().filter_map(ForeignKey::parse).collect();
    if !foreign_keys.iter().any(|key| key.cascades_from(names.unquoted_records)) {
        let add = format!(
            "alter table {receipts} add constraint `{foreign_key}` foreign key (scope, idempotency_key) \
             references {records} (scope, idempotency_key) on delete cascade, algorithm = inplace"
        );
        return Some(Change::required(Flaw::ReceiptsUnlinked, add));
    }

    // A foreign key follows its table through a rename, so after a swap it still references the old records table.
    let stale = foreign_keys.iter().find(|key| !key.cascades_from(names.unquoted_records))?;
    let remove = format!("alter table {receipts} drop foreign key `{}`", stale.name);
    Some(Change::required(Flaw::ReceiptsUnlinked, remove))
}

impl Change {
    fn required(flaw: Flaw, statement: String) -> Self {
        Self { flaw: Some(flaw), statement }
    }

    fn optional(statement: String) -> Self {
        Self { flaw: None, statement }
    }

    /// Returns how long the change waits for its locks in the migration's try with this number.
    fn lock_wait(&self, product: Product, try_number: u32) -> LockWait {
        // An index build needs the lock again at its end, and its work would be lost if it did not wait. Such a
        // statement is recognized by its last words, so each statement that builds an index must end with them.
        let builds_index = self.statement.ends_with("lock = none");
        if !product.is_mariadb() || builds_index || try_number.is_multiple_of(TRIES_PER_LOCK_WAIT) {
            LockWait::OneSecond
        } else {
            LockWait::Shortest
        }
    }

    /// Returns whether the change is tried again after it has met a lock. An optional change is given up after a while.
    fn is_worth_another_try(&self, first_try: Instant) -> bool {
        self.flaw.is_some() || first_try.elapsed() < OPTIONAL_TIMEOUT
    }
}

/// The names that the statements of a repair use.
struct Names<'a> {
    /// The quoted name of the records table.
    records: String,
    /// The name of the records table as it appears in a [`Definition`].
    unquoted_records: &'a str,
    /// The quoted name of the receipts table.
    receipts: String,
    /// The name for a new foreign key from the receipts to the records.
    foreign_key: String,
}

impl<'a> Names<'a> {
    fn new(table: &'a Table, taken_names: u32) -> Self {
        // A renamed table may still hold the usual name of the foreign key, so each further name has a number.
        let usual_name = table.foreign_key_name();
        let foreign_key = if taken_names == 0 { usual_name } else { format!("{usual_name}{taken_names}") };
        Self {
            records: table.name(),
            unquoted_records: &table.unqualified_name,
            receipts: table.receipts_name(),
            foreign_key,
        }
    }
}

/// A foreign key on the scope and the idempotency key of the receipts table.
struct ForeignKey<'a> {
    name: &'a str,
    /// The text after `references`: the table, its columns and the actions.
    target: &'a str,
}

impl<'a> ForeignKey<'a> {
    /// Parses a line of a [`Definition`]. Returns `None` if the line defines anything else.
    fn parse(line: &'a str) -> Option<Self> {
        let (constraint, target) = line.split_once(" foreign key (scope, idempotency_key) references ")?;
        Some(Self { name: constraint.trim().trim_start_matches("constraint "), target })
    }

    /// Returns whether deleting a record from this table deletes the record's receipts.
    fn cascades_from(&self, table: &str) -> bool {
        self.target.starts_with(&format!("{table} (")) && self.target.contains("on delete cascade")
    }
}
