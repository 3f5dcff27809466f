//! Shows on standard error that a long command is still working.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use crate::output::print_error;

/// Progress is shown after this many keys, or after this time.
const KEYS: usize = 500;
const PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct Progress {
    keys: usize,
    shown_at: Instant,
}

impl Progress {
    pub(crate) fn start() -> Self {
        Self { keys: 0, shown_at: Instant::now() }
    }

    /// Counts the keys that have needed their own store calls, and prints what is `done` if that is due.
    pub(crate) fn add(&mut self, keys: usize, done: impl Display) {
        self.keys += keys;
        if self.keys >= KEYS || self.shown_at.elapsed() >= PAUSE {
            print_error(format_args!("so far {done}"));
            *self = Self::start();
        }
    }
}
