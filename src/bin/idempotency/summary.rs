//! Formats a record's [`Summary`], which has no response, as a table row or as a JSON object.
//!
//! `list` prints these formats, and `stats --json` uses the object for the oldest records. The objects are also the
//! input of `apply`, which rejects any field that it does not know.

use std::fmt;

use serde_json::{Value, json};
use tower_idempotency::{
    Scope,
    listing::{self, LookedUp},
    store::{Phase, RecordId, Summary},
};

use crate::{
    output::{format_duration, seconds},
    quote,
};

/// The content of a cell that has no value.
const EMPTY_CELL: &str = "-";

/// The cells of one table row.
struct Row<'a> {
    status: &'a str,
    attempt: &'a str,
    age: &'a str,
    lease: &'a str,
    response: &'a str,
    expires: &'a str,
    key: &'a str,
    scope: &'a str,
}

impl fmt::Display for Row<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { status, attempt, age, lease, response, expires, key, scope } = self;
        write!(f, "{status:<10} {attempt:<11} {age:<8} {lease:<8} {response:<8} {expires:<8} {key:<36} {scope}")
    }
}

/// Returns the table's column headings.
pub(crate) fn heading() -> String {
    let row = Row {
        status: "STATUS",
        attempt: "ATTEMPT",
        age: "AGE",
        lease: "LEASE",
        response: "RESPONSE",
        expires: "EXPIRES",
        key: "KEY",
        scope: "SCOPE",
    };
    row.to_string()
}

/// Formats a record as a table row with one shell word in each column.
pub(crate) fn row(summary: &Summary, attempt_id: Option<LookedUp>) -> String {
    let attempt = match attempt_id {
        Some(attempt_id) => attempt_id.to_string(),
        None => summary.attempt.to_string(),
    };
    let lease = match summary.phase {
        Phase::InFlight { lease_left } => format_duration(lease_left),
        Phase::Abandoned { since } => format!("-{}", format_duration(since)),
        Phase::Completed { .. } => EMPTY_CELL.to_owned(),
    };
    let response = match &summary.phase {
        Phase::Completed { status, .. } => status.as_str(),
        Phase::Abandoned { .. } if listing::stuck(summary).is_some() => "stuck",
        Phase::Abandoned { .. } | Phase::InFlight { .. } => EMPTY_CELL,
    };

    let row = Row {
        status: status_name(&summary.phase),
        attempt: &attempt,
        age: &summary.age.map_or(EMPTY_CELL.to_owned(), format_duration),
        lease: &lease,
        response,
        expires: &format_duration(summary.expires_in),
        key: &quote::key(&summary.key),
        scope: &quote::scope(summary.scope.as_ref()),
    };
    row.to_string()
}

/// Formats a record as a JSON object.
pub(crate) fn document(summary: &Summary, attempt_id: Option<LookedUp>) -> Value {
    let id = summary.scope.clone().map(|scope| RecordId::new(scope, summary.key.clone()));
    let mut document = json!({
        "scope": summary.scope.as_ref().map(Scope::as_str),
        "key": summary.key.as_str(),
        "key_hash": id.map(|id| id.key_hash()),
        "status": status_name(&summary.phase),
        "stuck": listing::stuck(summary),
        "attempt": attempt_id.map_or(summary.attempt, |attempt_id| attempt_id.attempt),
        "age_seconds": summary.age.map(seconds),
        "expires_in_seconds": seconds(summary.expires_in),
    });
    if let Some(attempt_id) = attempt_id {
        document["attempt_id"] = attempt_id.to_string().into();
    }

    match summary.phase {
        Phase::InFlight { lease_left } => document["lease_left_seconds"] = seconds(lease_left),
        Phase::Abandoned { since } => document["abandoned_for_seconds"] = seconds(since),
        Phase::Completed { status, bytes } => {
            document["response_status"] = status.as_u16().into();
            document["response_bytes"] = bytes.into();
        }
    }
    document
}

fn status_name(phase: &Phase) -> &'static str {
    match phase {
        Phase::InFlight { .. } => "in-flight",
        Phase::Abandoned { .. } => "abandoned",
        Phase::Completed { .. } => "completed",
    }
}
