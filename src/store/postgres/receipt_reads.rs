//! Finds the receipts table, and reads receipts from it.
//!
//! A *receipt* is a row that commits together with the application's writes, and holds their result. After a crash, the
//! retry reads the receipts of its *record*, the row of its idempotency key, to learn which transactions it must not
//! repeat. A receipt that is overlooked means a repeated write. So the store refuses a table that it cannot fully read,
//! or that lacks its foreign key to the records.
//!
//! [`receipts`](super::receipts) has the insert, and [`statements`](super::statements) explains the placeholders in
//! braces.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use sqlx::postgres::PgRow;

use super::{
    batches::batch_settings,
    dialect::Table,
    protocol::{Protocol, Value, read_flag},
    session::NO_LOCK_TIMEOUT,
};
use crate::store::{
    StoreError,
    sql::{
        connections::Purpose,
        receipts::{ReceiptTable, Wanted, unreadable},
    },
};

impl ReceiptTable for Arc<Table> {
    type Row = PgRow;

    async fn find_receipts(&self) -> Result<bool, StoreError> {
        let Some(access) = self.describe_receipts().await? else {
            self.check_no_unlinked_receipts().await?;
            return Ok(false);
        };
        if !access.is_readable {
            return Err(unreadable(&self.receipts_name()));
        }

        // The flag publishes no other data, so `Relaxed` is enough.
        self.resolve().await?.is_serializable.store(access.is_serializable, Relaxed);
        Ok(true)
    }

    async fn read_receipts(&self, wanted: &[Wanted]) -> Result<Vec<PgRow>, StoreError> {
        let values = read_receipts_parameters(wanted);
        let is_serializable = self.resolve().await?.is_serializable.load(Relaxed);
        if !is_serializable {
            let mut session = self.acquire_untested(Purpose::General).await?;
            return self.fetch(&mut session, &self.statements().read_receipts, &values).await;
        }

        // The sessions default to serializable. Such a read would abort slow transactions that add a receipt to the
        // same page of the index, so this one lowers the level.
        let begin = "begin isolation level read committed".to_owned();
        let session = self.acquire().await?;
        let statement = &self.statements().read_receipts;
        let result = self.fetch_in_transaction(session, begin, self.statement_time, statement, &values).await?;
        result.map_err(|error| self.to_store_error(error))
    }
}

/// Reads the receipts of several records that have no response yet.
///
/// Each receipt has a name, of which the table stores a hash. The range from `low` to `high` selects one name or all.
/// The caller reads the columns by position: the number of the record in the [batch](super::batches), the token of the
/// record's owner, and one receipt. A record without receipts has one row with a null receipt.
pub(super) const READ_RECEIPTS: &str = r"
select m.ord, uuid_send(t.token), r.receipt
from (
    select * from unnest($1::text[], $2::text[], $3::bytea[], $4::bytea[]) with ordinality as m(scope, key, low, high, ord)
    where m.ord + 0 = m.ord
    limit ($5::int8[])[1]
) m
cross join lateral (
    select t.token, t.created_at from {table} t
    where t.scope = m.scope and t.idempotency_key = m.key and t.status = 'STARTED' and t.expires_at > clock_timestamp()
        and {by_index}
    offset 0
) t
left join lateral (
    select r.receipt from {receipts} r
    where r.scope = m.scope and r.idempotency_key = m.key and r.created_at = t.created_at
        and r.name_hash between m.low and m.high
    offset 0
) r on true";

fn read_receipts_parameters(batch: &[Wanted]) -> [Value<'_>; 5] {
    let first_name_hashes = batch.iter().map(|wanted| wanted.name_hashes.first.as_slice()).collect();
    let last_name_hashes = batch.iter().map(|wanted| wanted.name_hashes.last.as_slice()).collect();
    [
        Value::scopes(batch.iter().map(|wanted| &wanted.id)), // $1
        Value::keys(batch.iter().map(|wanted| &wanted.id)),   // $2
        Value::Blobs(first_name_hashes),                      // $3
        Value::Blobs(last_name_hashes),                       // $4
        batch_settings(NO_LOCK_TIMEOUT),                      // $5
    ]
}

/// How the store's sessions can use the receipts table.
pub(super) struct ReceiptsAccess {
    /// Whether the store's role can read the receipts.
    is_readable: bool,
    /// Whether the sessions' transactions are serializable by default.
    is_serializable: bool,
    /// Whether the sessions act as replicas, which check no foreign keys.
    pub(super) is_replica: bool,
}

/// Describes the receipts table `$1`, if it has its three-column foreign key to the records table `$2`. Without that
/// key, a request could insert receipts after a retry has taken its record over.
///
/// Row-level security without a policy for the role would hide all receipts, so it counts as a missing privilege. A
/// `grantee` of 0 means every role.
pub(super) const DESCRIBE_RECEIPTS: &str = r"
select (has_table_privilege(conrelid, 'select') and (not row_security_active(conrelid) or exists (
        select from pg_policy, unnest(polroles) as grantee
        where polrelid = conrelid and polpermissive and polcmd in ('r', '*')
            and case when grantee = 0 then true else pg_has_role(grantee, 'usage') end
    )))::int4,
    (current_setting('default_transaction_isolation') = 'serializable')::int4,
    (current_setting('session_replication_role') = 'replica')::int4
from pg_constraint
where conrelid = to_regclass($1::text) and confrelid = to_regclass($2::text) and cardinality(conkey) = 3";

// The columns of `DESCRIBE_RECEIPTS`.
const IS_READABLE_COLUMN: usize = 0;
const IS_SERIALIZABLE_COLUMN: usize = 1;
const IS_REPLICA_COLUMN: usize = 2;

impl Table {
    /// Returns how the receipts table can be used, or `None` if no such table has a foreign key to the records.
    pub(super) async fn describe_receipts(&self) -> Result<Option<ReceiptsAccess>, StoreError> {
        let mut session = self.acquire().await?;
        let values = [
            Value::text(self.receipts_name()), // $1
            Value::text(self.name()),          // $2
        ];

        // The statement is sent as text, so that a migration works behind any pooler, and `check` can say how to
        // configure the pooler.
        let mut text_table = self.clone();
        text_table.dialect.protocol = Protocol::Text;
        let rows = text_table.fetch(&mut session, &self.statements().describe_receipts, &values).await?;

        let Some(row) = rows.last() else { return Ok(None) };
        Ok(Some(ReceiptsAccess {
            is_readable: read_flag(row, IS_READABLE_COLUMN)?,
            is_serializable: read_flag(row, IS_SERIALIZABLE_COLUMN)?,
            is_replica: read_flag(row, IS_REPLICA_COLUMN)?,
        }))
    }
}
