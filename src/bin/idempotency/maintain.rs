//! The maintenance commands `migrate`, `schema` and `purge`, which act on a store as a whole.
//!
//! The first two differ for each database, so [`store`] does their work. `purge` runs the library's [`Purge`] once.

use std::{
    cell::Cell,
    io::{self, IsTerminal},
};

use serde_json::json;
use tower_idempotency::Purge;

use crate::{
    confirm::confirm,
    failure::Failure,
    options::{Options, TablesArgs},
    output::Output,
    store,
};

/// Creates what a store needs before its first use.
pub(crate) async fn migrate(options: &Options, tables: &TablesArgs, output: &mut Output) -> Result<(), Failure> {
    let mut message = store::migrate(options, tables).await?;
    if tables.receipts {
        message.push_str(", and so does the table for receipts");
    }
    Ok(output.print(&message, &json!({ "outcome": message }))?)
}

/// Prints the statements that `migrate` runs.
pub(crate) fn schema(options: &Options, tables: &TablesArgs, output: &mut Output) -> Result<(), Failure> {
    let schema = store::schema(options, tables)?;
    Ok(output.print(&schema, &json!({ "schema": schema }))?)
}

/// Removes expired records until none is left or the operator presses Ctrl-C. A terminal shows the running count.
pub(crate) async fn purge(options: &Options, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    if !backend.is_sql {
        return Ok(output.print("nothing to do: Redis removes expired records by itself", &json!({ "removed": 0 }))?);
    }
    confirm(options, "Remove all expired records?")?;

    let shows_progress = io::stderr().is_terminal();
    let removed_so_far = Cell::new(0);
    let purge = Purge::new(backend.store);
    let purging = purge.run_with(|removed| {
        removed_so_far.set(removed);
        if shows_progress {
            eprint!("\r{removed} removed");
        }
    });

    let result = tokio::select! {
        result = purging => result,
        _ = tokio::signal::ctrl_c() => {
            let removed = removed_so_far.get();
            let message = format!("interrupted after {removed} records; the next purge removes the rest");
            return Err(Failure::Interrupted(message));
        }
    };
    // End the progress line first, so that an error message gets a line of its own.
    if shows_progress {
        eprintln!();
    }

    let removed = result?;
    Ok(output.print(&format!("removed {removed} records"), &json!({ "removed": removed }))?)
}
