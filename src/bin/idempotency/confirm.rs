//! Asks the operator to confirm a change.
//!
//! Each command that changes or removes records calls [`confirm`] before its first write. The question goes to standard
//! error, so it does not mix with the command's output.

use std::io::{self, IsTerminal};

use crate::{failure::Failure, options::Options};

/// Asks a yes-or-no question, unless the operator has passed `--yes`.
///
/// Fails if the operator declines, or if there is no terminal to ask on.
pub(crate) fn confirm(options: &Options, question: &str) -> Result<(), Failure> {
    if options.yes {
        return Ok(());
    }

    let has_terminal = io::stdin().is_terminal() && io::stderr().is_terminal();
    if !has_terminal {
        return Err(Failure::usage(format!("{question} There is no terminal to confirm on; add --yes")));
    }

    eprint!("{question} [y/N] ");
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;

    match reply.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::Unchanged("nothing was changed".to_owned())),
    }
}
