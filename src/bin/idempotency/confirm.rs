//! Asks the operator to confirm a change.

use std::io::{self, IsTerminal};

use crate::{failure::Failure, options::Options};

/// Returns if the operator confirms, or has passed `--yes`. Fails if there is no terminal to ask on.
pub(crate) fn confirm(options: &Options, question: &str) -> Result<(), Failure> {
    if options.yes {
        return Ok(());
    }
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::Usage(format!("{question} There is no terminal to confirm on; add --yes")));
    }
    eprint!("{question} [y/N] ");
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    if ["y", "yes"].contains(&reply.trim().to_ascii_lowercase().as_str()) {
        return Ok(());
    }
    Err(Failure::Unchanged("nothing was changed".to_owned()))
}
