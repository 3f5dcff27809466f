//! The maintenance commands: `purge`, `migrate` and `schema`.

use std::{
    cell::Cell,
    io::{self, IsTerminal},
};

use serde_json::json;
use tower_idempotency::Purge;

use crate::{confirm::confirm, failure::Failure, options::Options, output::Output, store};

/// Removes expired records, and shows the progress on a terminal.
pub(crate) async fn purge(options: &Options, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    if !backend.is_sql {
        return Ok(output.print("nothing to do: Redis removes expired records by itself", &json!({ "removed": 0 }))?);
    }
    confirm(options, "Remove all expired records?")?;
    let is_watched = io::stderr().is_terminal();
    let so_far = Cell::new(0);
    let purge = Purge::new(backend.store);
    let outcome = tokio::select! {
        outcome = purge.run_with(|removed| {
            so_far.set(removed);
            if is_watched {
                eprint!("\r{removed} removed");
            }
        }) => outcome,
        _ = tokio::signal::ctrl_c() => {
            let message = format!("interrupted after {} records; the next purge removes the rest", so_far.get());
            return Err(Failure::Interrupted(message));
        }
    };
    if is_watched {
        eprintln!();
    }
    let removed = outcome?;
    Ok(output.print(&format!("removed {removed} records"), &json!({ "removed": removed }))?)
}

/// Creates what a store needs before its first use.
pub(crate) async fn migrate(options: &Options, with_receipts: bool, output: &mut Output) -> Result<(), Failure> {
    let made = store::migrate(options, with_receipts).await?;
    let made = if with_receipts { format!("{made}, and so does the table for receipts") } else { made };
    Ok(output.print(&made, &json!({ "outcome": made }))?)
}

/// Prints the statements that `migrate` runs.
pub(crate) async fn schema(options: &Options, with_receipts: bool, output: &mut Output) -> Result<(), Failure> {
    let schema = store::schema(options, with_receipts).await?;
    Ok(output.print(&schema, &json!({ "schema": schema }))?)
}
