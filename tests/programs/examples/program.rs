//! Starts the payments example, and sends it requests.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::{Command, Output, Stdio},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use support::example::Running;

use crate::cli::program::has_all;

/// The header line of a charge.
pub(super) const JSON: &str = "content-type: application/json\r\n";

/// How long anything here may take before a test fails.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_payments"));
    command.args(arguments).stdin(Stdio::null());
    command
}

pub(super) fn run(arguments: &[&str]) -> Output {
    command(arguments).output().unwrap()
}

/// Checks that the example ends with code 2 and a message that has these terms, and prints no password.
#[track_caller]
pub(super) fn does_not_start(arguments: &[&str], terms: &[&str]) {
    let output = run(arguments);
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {message}");
    // The help may follow, and it names every option.
    let problem = message.split("\n\n").next().unwrap();
    assert!(has_all(problem, terms), "{arguments:?}: {message}");
    assert!(!message.contains("secret"), "{message}");
}

/// The example at work on a port of its own; killed when it goes out of scope.
pub(super) struct Example {
    pub(super) running: Running,
    pub(super) address: String,
    pub(super) greeting: Vec<String>,
}

impl Example {
    pub(super) fn start(arguments: &[&str]) -> Self {
        let running = Running::start_quietly(command(arguments).args(["--listen", "127.0.0.1:0"]));
        let mut example = Self { running, address: String::new(), greeting: Vec::new() };
        while !example.greeting.last().is_some_and(|line| line.ends_with("/v1/charges")) {
            let line = example.next_line();
            if let Some(address) = line.strip_prefix("listening on http://") {
                example.address = address.to_owned();
            }
            example.greeting.push(line);
        }
        assert_eq!(example.next_line(), "");
        example
    }

    pub(super) fn next_line(&self) -> String {
        self.running.next_line().expect("the example is at work")
    }

    pub(super) fn charge(&self, key: Option<&str>, amount: u64) -> Answer {
        let key = key.map(|key| format!("idempotency-key: {key}\r\n")).unwrap_or_default();
        self.send("POST /v1/charges", &format!("{key}{JSON}"), &charge(amount))
    }

    /// Sends a charge and leaves its answer on the connection.
    pub(super) fn begin(&self, key: &str, amount: u64) -> TcpStream {
        self.connect("POST /v1/charges", &format!("idempotency-key: {key}\r\n{JSON}"), &charge(amount))
    }

    /// Sends a charge, and returns when it runs. What tells that is a retry: it is refused as long as the first one runs.
    #[cfg(unix)]
    pub(super) fn start_charge(&self) -> TcpStream {
        let start = |key: u32| {
            let key = key.to_string();
            let connection = self.begin(&key, 7);
            thread::sleep(Duration::from_millis(100));
            (self.charge(Some(&key), 7).status == 409).then_some(connection)
        };
        // With another key if a busy machine was so slow that the charge was over.
        (0..20).find_map(start).expect("a charge that runs")
    }

    pub(super) fn get(&self, path: &str) -> Answer {
        self.send(&format!("GET {path}"), "", "")
    }

    pub(super) fn ledger(&self) -> Vec<Value> {
        self.get("/v1/charges").json().as_array().unwrap().clone()
    }

    /// Sends a request; each line of its head has its end.
    pub(super) fn send(&self, request: &str, lines: &str, body: &str) -> Answer {
        read(self.connect(request, lines, body))
    }

    /// Sends a request and leaves its answer on the connection.
    fn connect(&self, request: &str, lines: &str, body: &str) -> TcpStream {
        let (host, length) = (&self.address, body.len());
        let mut connection = TcpStream::connect(host).unwrap();
        connection.set_read_timeout(Some(PATIENCE)).unwrap();
        let head =
            format!("{request} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n{lines}content-length: {length}");
        connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();
        connection
    }

    #[cfg(unix)]
    pub(super) fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.running.process.id());
        assert!(Command::new("sh").arg("-c").arg(kill).status().unwrap().success());
    }
}

pub(super) fn charge(amount: u64) -> String {
    json!({ "amount": amount, "currency": "EUR", "customer_id": "cus_7" }).to_string()
}

/// An answer over a connection that the server closes behind it.
pub(super) struct Answer {
    pub(super) status: u16,
    head: String,
    pub(super) body: Vec<u8>,
}

pub(super) fn read(mut connection: TcpStream) -> Answer {
    let mut bytes = Vec::new();
    // A server that refuses a large body may reset the connection behind its answer.
    let end = connection.read_to_end(&mut bytes);
    let split = bytes.windows(4).position(|window| window == b"\r\n\r\n");
    let split = split.unwrap_or_else(|| panic!("an answer, not {end:?} after {} bytes", bytes.len()));
    let head = String::from_utf8(bytes[..split].to_vec()).unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    Answer { status, head, body: bytes[split + 4..].to_vec() }
}

impl Answer {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.split_once(": ").filter(|(found, _)| *found == name)).map(|(_, v)| v)
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    pub(super) fn is_first(&self) -> bool {
        self.status == 201 && self.header("idempotent-replayed").is_none()
    }
}
