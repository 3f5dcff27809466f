//! The checks with which the PostgreSQL and MySQL stores verify their table.
//!
//! * A table with the configured name may belong to another application, or to a newer version of this crate.
//!   [`check_format`] rejects it when the store looks the table up.
//! * A missing privilege or a trigger would otherwise show only when the first request fails. So the store's `check`
//!   method sends the [`trial_writes`] at startup, in a transaction that it rolls back.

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

/// The start of the comment on the store's table. The version of the table's format follows it. Existing tables have
/// this text, so it must not change.
pub(crate) const COMMENT_PREFIX: &str = "tower-idempotency table format ";

/// How long the check owns its trial row, and how long the row would be kept after that. Any time that outlasts the
/// check will do.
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

/// Returns the writes of an ordinary request for a random key, each with its verb for [`failed_trial`].
///
/// They have to be sent in this order: *claim* inserts the row, *renew* extends its ownership, and *complete* stores a
/// response. The response is kept for no time, so the row has then expired, and the caller can try to purge it.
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
