//! Runs the examples as processes.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, channel},
    thread,
    time::Duration,
};

/// How long a line of output may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// A process whose output a test reads; killed when it goes out of scope.
#[derive(Debug)]
pub struct Running {
    pub process: Child,
    lines: Receiver<String>,
}

impl Running {
    /// Starts a process whose log is shown only if the test fails.
    pub fn start_quietly(command: &mut Command) -> Self {
        let mut running = Self::start(command.stderr(Stdio::piped()));
        let stderr = BufReader::new(running.process.stderr.take().unwrap());
        thread::spawn(move || stderr.lines().map_while(Result::ok).for_each(|line| eprintln!("{line}")));
        running
    }

    pub fn start(command: &mut Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        let (sender, lines) = channel();
        thread::spawn(move || stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self { process, lines }
    }

    /// Returns the next line of output; `None` if the process has ended.
    pub fn next_line(&self) -> Option<String> {
        match self.lines.recv_timeout(PATIENCE) {
            Ok(line) => Some(line),
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => panic!("the process says nothing"),
        }
    }

    /// Waits for a line that starts with `prefix`, and returns the rest of it; `None` if the process ends first.
    pub fn line_after(&self, prefix: &str) -> Option<String> {
        std::iter::from_fn(|| self.next_line()).find_map(|line| line.strip_prefix(prefix).map(str::to_owned))
    }

    /// Waits until the process listens, and returns where.
    pub fn url(&self) -> String {
        self.line_after("listening on ").expect("the process starts")
    }

    /// Waits for the end of the process, and returns its exit code.
    pub fn exit_code(&mut self) -> Option<i32> {
        while self.next_line().is_some() {}
        self.process.wait().unwrap().code()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
