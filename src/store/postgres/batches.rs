//! The conventions of the statements that serve a batch of calls.
//!
//! A batch statement takes the values of its calls as arrays with one element for each call, so one prepared statement
//! serves batches of any size. `unnest` turns the arrays into the rows `m`, and numbers them in `m.ord`. The result
//! rows come in any order, so each of them starts with that number. A parameter that applies to the whole batch is an
//! array too, which the statement reads by index, as in `($4::int8[])[1]`.
//!
//! # Hints for the planner
//!
//! These clauses recur in the batch statements, and change no result:
//!
//! * `limit` with a parameter makes the planner expect few calls. It then keeps one plan for all batches, even if the
//!   table was small at first. Planning each batch again would take half as long as running it.
//! * `m.ord + 0 = m.ord` makes the planner expect one call even if it knows the arrays. It estimates that each lookup
//!   visits every partition, so for several calls it would scan all partitions instead, or compile the plan for each
//!   batch.
//! * `offset 0` keeps a lateral lookup out of the join, so that the lookup uses the index.
//! * `(t.token = m.token) is true` keeps the token out of the index condition. The planner doubles the cost of a lookup
//!   that an index decides alone, so on a new table it would choose a sequential scan, and keep that plan while the
//!   table grows.

use std::collections::HashMap;

use sqlx::postgres::PgRow;

use super::protocol::Value;
use crate::store::{StoreError, sql::rows::Columns};

/// The column with the number of a row's call, which starts at 1.
const CALL_NUMBER_COLUMN: usize = 0;

/// Returns the parameter with the settings of a batch. Its first element is the `limit` for the planner, and its second
/// is the lock timeout.
pub(super) fn batch_settings(lock_timeout_ms: i64) -> Value<'static> {
    let unreachable_limit = i64::MAX;
    Value::Integers(vec![Some(unreachable_limit), Some(lock_timeout_ms)])
}

/// Returns the row of each call of a batch, in the order of the calls. A call for which the statement has returned no
/// row gets `None`.
pub(super) fn rows_by_call(rows: Vec<PgRow>, call_count: usize) -> Result<Vec<Option<PgRow>>, StoreError> {
    let mut by_number = HashMap::with_capacity(rows.len());
    for row in rows {
        if let Some(number) = row.number(CALL_NUMBER_COLUMN)? {
            by_number.insert(number, row);
        }
    }

    let mut ordered = Vec::with_capacity(call_count);
    for number in 1..=call_count as i64 {
        ordered.push(by_number.remove(&number));
    }
    Ok(ordered)
}
