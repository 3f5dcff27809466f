//! Reports why a command has failed, with one line on standard error and an exit code.
//!
//! Every command returns a [`Failure`], which `main` reports. Scripts rely on the exit codes, and the help lists them.

use std::{error::Error, io, process::ExitCode};

use clap::error::{ContextKind, ContextValue};
use tower_idempotency::store::StoreError;

use crate::{output::print_error, quote};

const EXIT_STORE_FAILED: u8 = 1;
const EXIT_INVALID_USAGE: u8 = 2;
const EXIT_UNCHANGED: u8 = 3;
pub(crate) const EXIT_INTERRUPTED: u8 = 130;

/// Why a command has ended early. The variant decides the exit code, and its text is the message for the operator.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The store has failed or cannot be reached, or other I/O has failed.
    Store(String),
    /// The arguments are wrong.
    Usage(String),
    /// Nothing was changed, because of the state of the record or because the operator declined.
    Unchanged(String),
    /// The process has received Ctrl-C or SIGTERM.
    Interrupted(String),
    /// The reader of the output is gone, for example after `| head`. This counts as a success.
    OutputClosed,
}

impl Failure {
    /// Creates the failure for wrong arguments.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    /// Creates the failure for a command that the record's state does not allow.
    pub(crate) fn rejected(reason: String) -> Self {
        Self::Unchanged(format!("{reason}; nothing was changed"))
    }

    /// Converts the error of a write to a record. A write that was rejected has changed nothing, so it does not count
    /// as a failure of the store.
    pub(crate) fn from_write_error(error: StoreError) -> Self {
        if error.is_rejected() { Self::rejected(format_with_causes(&error)) } else { error.into() }
    }

    /// Prints the message to standard error, and returns the exit code.
    pub(crate) fn report(self) -> ExitCode {
        let (message, code) = match self {
            Self::Store(message) => (message, EXIT_STORE_FAILED),
            Self::Usage(message) => (message, EXIT_INVALID_USAGE),
            Self::Unchanged(message) => (message, EXIT_UNCHANGED),
            Self::Interrupted(message) => (message, EXIT_INTERRUPTED),
            Self::OutputClosed => return ExitCode::SUCCESS,
        };

        // A server's message may contain line breaks and escape sequences.
        let lines: Vec<_> = message.lines().map(str::trim).collect();
        print_error(format_args!("idempotency: {}", quote::visible(&lines.join(" "))));
        ExitCode::from(code)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Store(error.to_string()),
        }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(format_with_causes(&error))
    }
}

/// Formats an error and its chain of causes, separated by colons.
pub(crate) fn format_with_causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next_cause = error.source();
    while let Some(cause) = next_cause {
        // Some errors already include their cause in their own message.
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next_cause = cause.source();
    }
    text
}

/// Prints what is wrong with the arguments, and returns the exit code.
///
/// clap also returns the help and the version as errors. For those, this function prints the text and exits.
pub(crate) fn report_usage(error: &clap::Error) -> ExitCode {
    if !error.use_stderr() {
        error.exit();
    }

    // clap quotes the offending argument, which may be a URL or a connection string with a password.
    let mut message = error.to_string();
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        if let Some(ContextValue::String(argument)) = error.get(kind)
            && argument.contains(['@', '='])
        {
            message = message.replace(argument, "...");
        }
    }

    print_error(quote::visible_lines(message.trim_end()));
    ExitCode::from(EXIT_INVALID_USAGE)
}
