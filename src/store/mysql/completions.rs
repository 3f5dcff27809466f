//! Completes a batch of records in one statement, because the server parses and responds to each statement separately.

use std::{collections::HashSet, time::Duration};

use super::{
    adapter::micros,
    protocol::{Value, fill},
    statements::{OWNED, Statements},
};
use crate::store::{
    batch::{Call, Write},
    sql::rows::identity,
};

/// A record has to outlive the look-up that may follow the statement.
const MIN_RETENTION: Duration = Duration::from_secs(600);

/// Returns the statement, if the calls are several completions with one retention and different tokens.
pub(super) fn complete_all(statements: &Statements, calls: &[Call]) -> Option<String> {
    let [Call { write: Write::Complete(.., shared), .. }, _, ..] = calls else { return None };
    let (mut statuses, mut responses, mut records, mut tokens) =
        (String::new(), String::new(), Vec::new(), HashSet::new());
    for call in calls {
        let Write::Complete(token, response, retention) = &call.write else { return None };
        if retention != shared || *retention < MIN_RETENTION || !tokens.insert(token) {
            return None;
        }
        let ((scope, key), token) = (identity(&call.id), Value::Bytes(token.as_uuid().as_bytes()));
        statuses += &fill(" when ? then ?", [token, Value::Number(response.status().as_u16().into())]);
        responses += &fill(" when ? then ?", [token, Value::Bytes(response.as_encoded())]);
        records.push(fill(OWNED, [Value::Bytes(scope.as_bytes()), Value::Bytes(key.as_bytes()), token]));
    }
    let cases = [statuses, responses].map(|cases| format!("case token{cases} end"));
    let values = cases.iter().map(|case| Value::Expression(case)).chain([Value::Number(micros(*shared)); 4]);
    Some(format!("{}({})", fill(&statements.complete_all, values), records.join(" or ")))
}
