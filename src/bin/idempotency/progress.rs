//! Shows on standard error that a long command is still working.
//!
//! `list`, `stats` and `apply` can need several store calls for each key. They count those keys here, and supply the
//! text of the progress line.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use crate::output::print_error;

/// A progress line is due after this many keys.
const KEYS_PER_LINE: usize = 500;

/// A progress line is due after this time, however few keys were counted.
const TIME_PER_LINE: Duration = Duration::from_secs(5);

/// The work that a command has done since its last progress line.
pub(crate) struct Progress {
    keys: usize,
    since: Instant,
}

impl Progress {
    pub(crate) fn start() -> Self {
        Self { keys: 0, since: Instant::now() }
    }

    /// Counts a key that needs store calls of its own.
    pub(crate) fn count_key(&mut self) {
        self.keys += 1;
    }

    /// Prints what the command has `done` so far, if enough keys or enough time have passed since the last line.
    pub(crate) fn print_if_due(&mut self, done: impl Display) {
        if self.keys >= KEYS_PER_LINE || self.since.elapsed() >= TIME_PER_LINE {
            print_error(format_args!("so far {done}"));
            *self = Self::start();
        }
    }
}
