//! The conventions of the statements that serve a batch.
//!
//! The reads or writes of concurrent requests, the *calls*, are sent together as one *batch*. Each parameter is an
//! array with one element for each call, so one prepared statement serves batches of any size:
//!
//! ```text
//! $1 = {alice, bob}    unnest($1, $2) with ordinality as m(scope, key, ord)    alice | k1 | 1
//! $2 = {k1, k2}                                                                bob   | k2 | 2
//! ```
//!
//! The statement joins these rows `m` with the store's table `t`. Its result rows come in any order, and a call may
//! have none. So the first column is always `m.ord`, by which [`rows_by_call`] sorts them. A value for the whole batch
//! is sent as an array too, and read by index, as in `($4::int8[])[1]`.
//!
//! # Hints for the planner
//!
//! A batch should find each row through the primary key, with a plan that is made only once. Several odd clauses recur
//! in the statements for that reason. None of them changes a result.
//!
//! * `limit` with a parameter makes the planner expect few calls. It then keeps one plan for all batches, even if the
//!   table was small at first. Planning each batch again would take half as long as running it.
//! * `m.ord + 0 = m.ord` is always true, but the planner assumes that it removes nearly all rows, and so expects one
//!   call. On a partitioned table, it estimates that each lookup visits every partition. For several calls, it would
//!   scan all partitions instead, or JIT-compile the plan for each batch.
//! * `offset 0` keeps a lateral subquery from being merged into the join, so that it uses the index.
//! * `(t.token = m.token) is true` keeps that comparison out of the index condition. The planner doubles the cost of a
//!   lookup that an index decides alone. So on a new table it would choose a sequential scan, and keep that plan while
//!   the table grows.

use std::collections::HashMap;

use sqlx::postgres::PgRow;

use super::protocol::Value;
use crate::store::{StoreError, sql::rows::Columns};

/// The column with the number of a row's call, which starts at 1.
const CALL_NUMBER_COLUMN: usize = 0;

/// Returns the parameter with the settings of a batch. The statements read it by position: `[1]` is the `limit` for the
/// planner, and `[2]` is the lock timeout.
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
