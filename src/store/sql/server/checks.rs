//! The checks with which the PostgreSQL and MySQL stores verify their table.
//!
//! Each store's `schema` module calls [`check_format`] when it looks the table up. The store's `check` method also
//! sends the [`trial_writes`], in a transaction that it rolls back.

use std::{fmt, time::Duration};

use http::StatusCode;

use crate::{
    fingerprint::Fingerprint,
    key::{IdempotencyKey, Scope},
    response::StoredResponse,
    store::{
        Claim, Lease, RecordId, StoreError, Token,
        batch::{Call, Write},
        diagnosed,
        sql::{COLUMNS, FORMAT, explain_rejected_table},
    },
};

/// The start of the comment on a records table. The version of the table's format follows it.
pub(crate) const COMMENT_PREFIX: &str = "tower-idempotency table format ";

/// The lease of a trial record, which must not expire during the check.
const TRIAL_LEASE: Duration = Duration::from_secs(3600);

/// Rejects a table that has another format, or belongs to another application.
///
/// `columns` has the names of the table's columns, sorted and separated by spaces.
pub(crate) fn check_format(table: &str, comment: Option<&str>, columns: Option<&str>) -> Result<(), StoreError> {
    let format = comment.and_then(parse_format);
    let is_supported = match format {
        Some(format) => format == FORMAT,
        // A table that was copied or restored without its comment is recognized by its columns.
        None => columns == Some(COLUMNS),
    };
    if is_supported {
        return Ok(());
    }

    let reason = format!("its columns differ, and its comment is not `{COMMENT_PREFIX}{FORMAT}`");
    Err(StoreError::unavailable(diagnosed(explain_rejected_table(table, format, &reason))))
}

/// Reads the version of the format from a table's comment.
fn parse_format(comment: &str) -> Option<i64> {
    comment.strip_prefix(COMMENT_PREFIX)?.parse().ok()
}

/// Returns the writes that claim, renew and complete a trial record, each with its verb for [`failed_trial`].
///
/// The completion has no retention, so the record has then expired, and the caller can try to purge it.
pub(crate) fn trial_writes() -> [(&'static str, Call); 3] {
    let token = Token::random();
    let key = IdempotencyKey::new(&token.as_uuid().to_string()).expect("a UUID is a valid key");
    let id = RecordId::new(Scope::new("tower-idempotency check"), key);

    let lease = Lease { term: TRIAL_LEASE, unsettled: TRIAL_LEASE };
    let claim = Claim::new(token, Fingerprint::from_bytes([0; 32]), lease);
    let response = StoredResponse::not_replayable(StatusCode::OK);
    [
        ("claim", Call::new(&id, Write::Claim(claim))),
        ("renew", Call::new(&id, Write::Renew { token, lease, steps: None })),
        ("complete", Call::new(&id, Write::Complete { token, response, retention: Duration::ZERO })),
    ]
}

/// Returns the error for a trial write that has failed.
///
/// The text includes the cause, because a trial contains no client data that the server could quote.
pub(crate) fn failed_trial(table: &str, verb: &str, cause: impl fmt::Display) -> StoreError {
    StoreError::unavailable(format!("the store cannot {verb} records in the table {table}: {cause}"))
}
