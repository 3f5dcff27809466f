//! A time limit on the real clock. A loop that never yields stops its runtime's timers, so `timeout` cannot end it.

use std::{
    io::{self, Write},
    process,
    sync::mpsc::{RecvTimeoutError, Sender, channel},
    thread,
    time::Duration,
};

/// Ends the process unless it is dropped in time, because nothing else can stop a thread that spins.
#[must_use]
pub struct Deadline {
    _running: Sender<()>,
}

impl Deadline {
    /// The report names the current thread, which is the test, and `subject`.
    pub fn after(limit: Duration, subject: String) -> Self {
        let test = thread::current();
        let (running, ended) = channel();
        thread::spawn(move || {
            if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                // `eprintln` would be captured.
                let _ = writeln!(io::stderr(), "{} hangs: {subject}", test.name().unwrap_or("a test"));
                process::exit(101);
            }
        });
        Self { _running: running }
    }
}
