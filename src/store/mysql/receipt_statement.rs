//! Builds the statement that inserts a *receipt*, a row that proves that a handler's transaction has committed.
//!
//! The statement runs in that transaction, so the receipt commits exactly if the handler's writes do. A retry that
//! finds the receipt skips those writes.
//!
//! The statement also stops a handler that has been replaced. Suppose that a process pauses, and a retry takes its
//! idempotency key over. The key's row (its *record*) then has the retry's *token*, a random ID. When the first process
//! continues, its statement finds no record with its own token, and fails. It reads the record with a lock, which shows
//! the latest token at any isolation level, and makes a takeover wait until the transaction has ended.
//!
//! The SQL has two forms, which must stay equivalent:
//!
//! * [`Table::receipt_statement`] has a single text parameter, so that an application can run it with any driver. The
//!   parameter holds five comma-separated [`Fields`], which the SQL splits again.
//! * [`with_literal_fields`] has the fields as literals, which is cheaper. `commit` sends this form if [`as_text`]
//!   allows it.

use super::{dialect::Table, protocol::TAG, receipts::receipts_name_for, safeguards::FAIL_UNLESS_WRITTEN};
use crate::{
    fingerprint::hex,
    response::StoredResponse,
    store::{ReceiptStatement, RecordId, Token, sql::rows::stored_id},
};

/// The real time in UTC.
///
/// The application's session may have frozen its clock with `set timestamp`. `sysdate` ignores that setting, so its
/// distance from `now` is the correction.
const NOW: &str = "utc_timestamp(6) + interval timestampdiff(microsecond, now(6), sysdate(6)) microsecond";

/// Precedes the insert on a MariaDB with snapshot isolation.
///
/// The store keeps updating the record on another connection while the handler runs. With snapshot isolation, the
/// locking read would fail if that has happened since the transaction's first read.
const WITHOUT_SNAPSHOT: &str = "set statement innodb_snapshot_isolation = off for ";

impl Table {
    /// Returns the statement that inserts a receipt.
    ///
    /// `name_hash` identifies the transaction among those of its request, in hexadecimal. `receipt` is its result.
    pub(super) fn receipt_statement(
        &self,
        id: &RecordId,
        token: Token,
        name_hash: &str,
        receipt: &StoredResponse,
    ) -> ReceiptStatement {
        let records = self.name();
        let receipts = self.receipts_name();
        let parameter = join_parameter(id, token, name_hash, receipt);
        let has_snapshot_isolation =
            self.last_resolved().is_some_and(|resolved| resolved.product.has_snapshot_isolation());
        let settings = if has_snapshot_isolation { WITHOUT_SNAPSHOT } else { "" };

        let Fields { scope, key, name_hash, receipt, token } = field_expressions();
        // The SQL works like this:
        //
        // * `m.p` is the parameter. Without the cast, MySQL would silently truncate it at 64 KiB. MariaDB skips the
        //   `/*!80000 … */` comments that contain the cast.
        // * The left join yields exactly one row, in which `t.token` is null unless the record has the caller's token.
        // * In that case, the condition computes `exp(1000)`, which overflows. That is an error in every SQL mode, and
        //   also with foreign key checks off.
        //
        // The text has two parts, so that the statement knows the position of its `?`.
        let before_placeholder = format!(
            "{TAG}{settings}insert into {receipts} (scope, idempotency_key, created_at, name_hash, receipt) \
             select t.scope, t.idempotency_key, t.created_at, {name_hash}, {receipt} \
             from (select convert(/*!80000 cast( */ "
        );
        let from_placeholder = format!(
            "? /*!80000 as char(16777215) character set ascii) */ \
             using ascii) as p) m \
             left join {records} t force index (primary) on t.scope = {scope} and t.idempotency_key = {key} \
             and t.token = {token} and t.status = 'STARTED' and t.expires_at > {NOW} \
             where exp(1000 * (t.token is null)) > 0 lock in share mode"
        );

        let statement = self.new_receipt_statement(&before_placeholder, &from_placeholder, parameter);
        // This copy lets `with_literal_fields` notice if someone has edited the SQL.
        let replaceable = Some(statement.sql.clone());
        ReceiptStatement { table: Some(records), replaceable, has_snapshot_isolation, ..statement }
    }
}

/// The fields of a receipt statement's parameter, in their order there.
///
/// The fields are separated by commas. They are hexadecimal, so the character set of the session does not matter. The
/// token is the last field, so a truncated parameter matches no record.
///
/// [`join_parameter`], [`split_parameter`] and [`field_expressions`] all rely on this order, and must change together.
struct Fields<T> {
    scope: T,
    key: T,
    name_hash: T,
    receipt: T,
    token: T,
}

/// Joins the [`Fields`] of a receipt into the statement's parameter.
fn join_parameter(id: &RecordId, token: Token, name_hash: &str, receipt: &StoredResponse) -> String {
    let (scope, key) = stored_id(id);
    let fields = [
        hex(scope.as_bytes()),
        hex(key.as_bytes()),
        name_hash.to_owned(),
        hex(receipt.as_encoded()),
        hex(token.as_uuid().as_bytes()),
    ];
    fields.join(",")
}

/// Splits a parameter into its fields. Returns `None` if it has more or fewer fields.
fn split_parameter(parameter: &str) -> Option<Fields<&str>> {
    let fields: Vec<_> = parameter.split(',').collect();
    let [scope, key, name_hash, receipt, token] = fields[..] else { return None };
    Some(Fields { scope, key, name_hash, receipt, token })
}

/// Returns the SQL expressions that decode the fields of the parameter, which the statement calls `m.p`.
fn field_expressions() -> Fields<String> {
    fn field(number: u8) -> String {
        format!("coalesce(unhex(substring_index(substring_index(m.p, ',', {number}), ',', -1)), x'')")
    }
    Fields { scope: field(1), key: field(2), name_hash: field(3), receipt: field(4), token: field(5) }
}

/// Returns SQL that inserts the receipt without a bind parameter, or `None` if the parameter has to be bound.
pub(super) fn as_text(statement: &ReceiptStatement) -> Option<String> {
    let (before, after) = statement.around_parameter("?".len())?;
    let text = with_literal_fields(statement).unwrap_or_else(|| format!("{before}'{}'{after}", statement.parameter));
    Some(text)
}

/// Returns equivalent SQL in which each field of the parameter is a literal. The parameter must be safe to inline.
///
/// This form costs the server much less, because it neither materializes nor splits the parameter.
fn with_literal_fields(statement: &ReceiptStatement) -> Option<String> {
    // An application's wrapper around the store may have edited the SQL, and rebuilding it would undo that edit.
    let is_unchanged = statement.replaceable.as_ref() == Some(&statement.sql);
    if !is_unchanged {
        return None;
    }

    let records = statement.table.as_deref()?;
    let receipts = receipts_name_for(records);
    let Fields { scope, key, name_hash, receipt, token } = split_parameter(&statement.parameter)?;
    let settings = if statement.has_snapshot_isolation { WITHOUT_SNAPSHOT } else { "" };
    Some(format!(
        "{TAG}{settings}insert into {receipts} (scope, idempotency_key, created_at, name_hash, receipt) \
         select t.scope, t.idempotency_key, t.created_at, x'{name_hash}', x'{receipt}' \
         from {records} t force index (primary) where t.scope = x'{scope}' and t.idempotency_key = x'{key}' \
         and t.token = x'{token}' and t.status = 'STARTED' and t.expires_at > {NOW} lock in share mode; \
         {FAIL_UNLESS_WRITTEN}"
    ))
}
