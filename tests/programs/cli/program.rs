//! Runs the CLI with its store configured in the environment, and a service that uses the same store.

use std::{
    convert::Infallible,
    io::Write,
    process::{Command, Output, Stdio},
    time::Duration,
};

use axum::{Router, http::StatusCode, response::IntoResponse, routing::post};
use serde_json::Value;
use support::{
    calls::claim,
    sockets::{Answer, Http, Runs, Server, VERSIONS, serve},
};
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, OnAbandoned, Outcome, Scope, Store,
    store::{Claimed, RecordId, Token},
};

pub(crate) const SCOPE: &str = "tenant 42";

/// The start of each error message.
pub(crate) const ERROR: &str = "idempotency: ";

pub(crate) struct Program {
    url: String,
    options: Vec<String>,
}

/// What a run came to.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) error: String,
}

impl From<Output> for Ran {
    fn from(Output { status, stdout, stderr }: Output) -> Self {
        let text = |bytes| String::from_utf8(bytes).unwrap();
        Self { code: status.code(), out: text(stdout), error: text(stderr) }
    }
}

impl Program {
    pub(crate) fn on(url: &str) -> Self {
        Self { url: url.to_owned(), options: Vec::new() }
    }

    /// Gives these options to each command.
    pub(crate) fn with(mut self, options: &[&str]) -> Self {
        self.options.extend(options.iter().map(|option| (*option).to_owned()));
        self
    }

    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_idempotency"));
        command.env_remove("IDEMPOTENCY_ENCRYPTION_KEYS");
        command.env("IDEMPOTENCY_STORE", &self.url).args(arguments).args(&self.options);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    pub(crate) fn output(&self, arguments: &[&str]) -> Output {
        // The service of the test goes on meanwhile.
        tokio::task::block_in_place(|| self.command(arguments).output().unwrap())
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Ran {
        self.output(arguments).into()
    }

    /// Runs a command with this standard input, which the command need not read to its end.
    pub(crate) fn feed(&self, arguments: &[&str], input: &str) -> Ran {
        let mut process = self.command(arguments).stdin(Stdio::piped()).spawn().unwrap();
        let mut stdin = process.stdin.take().unwrap();
        let input = input.to_owned();
        std::thread::spawn(move || stdin.write_all(input.as_bytes()));
        tokio::task::block_in_place(|| process.wait_with_output().unwrap().into())
    }

    /// Runs a command that succeeds with nothing but its progress on standard error, and returns what it printed.
    #[track_caller]
    pub(crate) fn says(&self, arguments: &[&str]) -> String {
        let ran = self.run(arguments);
        assert!(ran.code == Some(0) && ran.error.lines().all(is_progress), "{arguments:?}: {ran:?}");
        ran.out
    }

    /// The documents that a command prints, one a line.
    #[track_caller]
    pub(crate) fn json(&self, arguments: &[&str]) -> Vec<Value> {
        let text = self.says(&[arguments, &["--json"]].concat());
        assert!(text.is_ascii(), "{text}");
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the option that names the current attempt of a key.
    #[track_caller]
    pub(crate) fn attempt(&self, scope: &str, key: &str) -> String {
        format!("--attempt={}", self.attempt_id(scope, key))
    }

    #[track_caller]
    pub(crate) fn attempt_id(&self, scope: &str, key: &str) -> String {
        let mut options = self.options.clone();
        if let Some(at) = options.iter().position(|option| option == "--scope") {
            options.drain(at..at + 2);
        }
        let program = Self { url: self.url.clone(), options };
        program.json(&["show", key, "--scope", scope])[0]["attempt_id"].as_str().unwrap().to_owned()
    }

    /// Runs a command that fails with this exit code and a one-line message, and returns the message.
    ///
    /// The terms distinguish the message from others. They are flags, names and technical terms, which a rewording keeps.
    #[track_caller]
    pub(crate) fn refuses(&self, arguments: &[&str], code: i32, terms: &[&str]) -> String {
        let ran = self.run(arguments);
        let is_one_line = ran.error.starts_with(ERROR) && ran.error.matches('\n').count() == 1;
        assert!(ran.code == Some(code) && ran.out.is_empty() && is_one_line, "{arguments:?}: {ran:?}");
        assert!(has_all(&ran.error, terms), "{arguments:?}: {terms:?} are not all in {}", ran.error);
        ran.error
    }
}

pub(crate) fn is_progress(line: &str) -> bool {
    line.starts_with("so far ")
}

/// Returns the arguments that settle a key in [`SCOPE`] with 201 and the body `charged`, and erase its steps.
pub(crate) fn settle_as_charged(key: &str) -> Vec<&str> {
    let response = ["--status", "201", "--body", "charged", "--retention", "1d"];
    [&["settle", key, "--scope", SCOPE][..], &response, &["--yes", "--erase-steps"]].concat()
}

/// Returns a listed line with these fields added.
pub(crate) fn finding(listed: &Value, added: &str) -> String {
    format!("{}, {added}}}\n", listed.to_string().strip_suffix('}').unwrap())
}

pub(crate) fn has_all(text: &str, terms: &[&str]) -> bool {
    terms.iter().all(|term| text.contains(term))
}

/// Returns the numbers in a message.
pub(crate) fn numbers(text: &str) -> Vec<i64> {
    text.split(|character: char| !character.is_ascii_digit()).filter_map(|digits| digits.parse().ok()).collect()
}

/// Returns how many findings were applied, skipped, rejected, invalid and failed, according to the summary of `apply`.
#[track_caller]
pub(crate) fn outcomes(error: &str) -> [i64; 5] {
    let summary = error.lines().last().unwrap_or_default();
    let count = |outcome| numbers(summary.rsplit_once(outcome)?.0).pop();
    ["applied", "skipped", "rejected", "invalid", "failed"].map(|outcome| count(outcome).expect(summary))
}

/// Returns how many keys had no record, according to the summary of `apply`.
#[track_caller]
pub(crate) fn not_found(error: &str) -> i64 {
    let summary = error.lines().last().unwrap_or_default();
    let (before, _) = summary.split_once("not found").expect(summary);
    numbers(before).pop().expect(summary)
}

/// A service whose first answer is lost in the middle, and its client.
pub(crate) struct Service {
    server: Server,
    http: Http,
    pub(crate) runs: Runs,
}

impl Service {
    pub(crate) async fn start(store: impl Store) -> Self {
        let layer = IdempotencyLayer::new(store).scope(|_| Some(Scope::new(SCOPE))).on_abandoned(OnAbandoned::Refuse);
        let runs = Runs::default();
        let counted = runs.clone();
        let charge = async move |attempt: Attempt| {
            if counted.count() == 1 {
                attempt.step("reserve", async |_| Ok::<_, Infallible>("seat 7".to_owned())).await.unwrap();
                return (StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted).into_response();
            }
            (StatusCode::CREATED, format!("attempt {}", attempt.number())).into_response()
        };
        let server = serve(Router::new().route("/charges", post(charge)).route_layer(layer)).await;
        Self { server, http: Http::new(VERSIONS[0]), runs }
    }

    pub(crate) async fn charge(&self, key: &str) -> Answer {
        self.http.post(&self.server, "/charges", key, "").await
    }
}

pub(crate) fn id(scope: &str, key: &str) -> RecordId {
    RecordId::new(Scope::new(scope), IdempotencyKey::new(key).unwrap())
}

/// Claims a free key for so long, as a service does; without any time its run counts as interrupted.
pub(crate) async fn claimed(store: &impl Store, id: &RecordId, term: Duration) -> Token {
    let mut claim = claim();
    claim.lease.term = term;
    assert!(matches!(store.claim(id, &claim).await.unwrap(), Claimed::Acquired { attempt: 1 }));
    claim.token
}
