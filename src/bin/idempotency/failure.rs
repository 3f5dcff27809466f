//! Why a command failed, and how that is reported.

use std::{error::Error, io, process::ExitCode};

use clap::error::{ContextKind, ContextValue};
use tower_idempotency::store::StoreError;

use crate::{
    output::print_error,
    quote::{visible, visible_lines},
};

/// Why a command failed: one line for people and an exit code for programs.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The store failed or cannot be reached.
    Store(String),
    /// The arguments are wrong.
    Usage(String),
    /// Nothing was changed, because of the state of the record or because the operator declined.
    Unchanged(String),
    Interrupted(String),
    /// The reader of the output is gone, for example after `| head`.
    Closed,
}

impl Failure {
    /// Prints the message to standard error, and returns the exit code.
    pub(crate) fn report(self) -> ExitCode {
        let (message, code) = match self {
            Self::Store(message) => (message, 1),
            Self::Usage(message) => (message, 2),
            Self::Unchanged(message) => (message, 3),
            Self::Interrupted(message) => (message, 130),
            Self::Closed => return ExitCode::SUCCESS,
        };
        // A server's message may contain line breaks and escape sequences.
        let lines: Vec<_> = message.lines().map(str::trim).collect();
        print_error(format_args!("idempotency: {}", visible(&lines.join(" "))));
        ExitCode::from(code)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::Closed } else { Self::Store(error.to_string()) }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(with_causes(&error))
    }
}

/// Returns the failure for a command that the record's state does not allow.
pub(crate) fn refused(why: String) -> Failure {
    Failure::Unchanged(format!("{why}; nothing was changed"))
}

/// Formats an error with its causes.
pub(crate) fn with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.ends_with(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

/// Prints the help, or what is wrong with the arguments. An argument that may hold a password is not repeated.
pub(crate) fn report_usage(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        error.exit();
    }
    let mut message = error.to_string();
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(argument)) = error.get(kind)
            && argument.contains(['@', '='])
        {
            message = message.replace(argument, "...");
        }
    }
    print_error(visible_lines(message.trim_end()));
    ExitCode::from(2)
}
