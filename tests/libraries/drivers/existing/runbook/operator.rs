//! An operator whose `look-up` script takes its rows, their order and their actions from the table of the runbook.

use std::{
    collections::BTreeSet,
    env,
    io::Write,
    process::{Command, Output, Stdio},
    slice,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tokio::{task::block_in_place, time::sleep};

use crate::existing::{gateway::Charge, shop::WalletShop};

const RUNBOOK: &str = include_str!("../../../../../docs/reconciling.md");

const PATIENCE: Duration = Duration::from_secs(120);

/// A way in which the script departs from the runbook.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Mistake {
    RetractsFailedCalls,
    LooksUpListedKey,
}

pub(super) struct Operator<'a> {
    pub(super) shop: &'a WalletShop,
    mistake: Option<Mistake>,
    /// The first cells of the rows that no step has matched yet.
    pub(super) unused_rows: BTreeSet<&'static str>,
}

/// What the script knows about a step, or about a key that has no unresolved step.
#[derive(Default)]
struct Facts {
    step: Option<String>,
    has_wrong_result: bool,
    /// Whether no step is unfinished, no recovery handles the key, and its retries are not blocked.
    awaits_retry: bool,
    /// Whether no recovery handles the key, and the wallet shows that its fee is paid.
    is_complete: bool,
    call: Option<Charge>,
    has_stored_error: bool,
}

/// Returns the two cells of each row.
fn table() -> impl Iterator<Item = (&'static str, &'static str)> {
    let rows = RUNBOOK.lines().skip_while(|line| !line.starts_with("| what the script finds")).skip(2);
    rows.map_while(|row| row.strip_prefix("| ")?.strip_suffix(" |")?.split_once(" | "))
}

impl Facts {
    fn matches(&self, row: &str) -> bool {
        let step = self.step.as_deref();
        let status = self.call.as_ref().map(|call| &*call.status);
        let has_failed = matches!(status, Some("failed" | "reversed")) || self.has_stored_error;
        let meanings = [
            ("`wrong-result`", self.has_wrong_result),
            ("only commits", self.is_complete),
            ("is not `blocked`", self.awaits_retry),
            ("`unfinished` is empty", step.is_none()),
            ("encloses the decision", step == Some("prepare")),
            ("only encloses", step == Some("all")),
            ("in progress", status == Some("pending")),
            ("declined or reversed", has_failed && step != Some("refund")),
            ("a refund", has_failed && step == Some("refund")),
            ("succeeded", status == Some("success")),
            ("no record of the call", status.is_none()),
        ];
        meanings.into_iter().find(|(term, _)| row.contains(term)).expect(row).1
    }

    /// Returns the JSON of what the step would have returned.
    fn result(&self) -> Value {
        match (self.step.as_deref(), self.call.as_ref().filter(|call| call.status == "success")) {
            (Some("refund"), Some(call)) => json!(call.reference),
            (Some("send"), Some(_)) => json!({ "Ok": null }),
            (_, Some(call)) => json!({ "Ok": call }),
            (_, None) => json!({ "Err": "declined" }),
        }
    }
}

impl<'a> Operator<'a> {
    pub(super) fn new(shop: &'a WalletShop, mistake: Option<Mistake>) -> Self {
        Self { shop, mistake, unused_rows: table().map(|(row, _)| row).collect() }
    }

    pub(super) fn list(&self) -> Vec<Value> {
        let listed = self.run(&["list", "--half-done", "--json"], "");
        listed.lines().map(|line| line.parse().unwrap()).collect()
    }

    /// Waits for the line of this key, which the list omits while a recovery runs.
    pub(super) async fn line_of(&self, key: &str) -> Value {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(line) = self.list().into_iter().find(|line| line["key"] == key) {
                return line;
            }
            assert!(Instant::now() < deadline, "{key} is not listed");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns the findings for these listed lines.
    pub(super) async fn look_up(&mut self, listed: &[Value]) -> Vec<Value> {
        let mut findings = Vec::new();
        for line in listed {
            let has_wrong_result = line["stuck"] == "wrong-result";
            let steps = line[if has_wrong_result { "settled" } else { "unfinished" }].as_array().unwrap();
            if steps.is_empty() {
                let customer = line["scope"].as_str().unwrap().parse().unwrap();
                let lacks_recovery = line["has_recovery"] == false;
                let is_complete = lacks_recovery && self.shop.books(customer).await == (0, 0);
                let awaits_retry = lacks_recovery && line["stuck"] != "blocked";
                findings.extend(self.finding(line, &Facts { awaits_retry, is_complete, ..Facts::default() }));
            }
            for step in steps {
                let reference = self.reference(line, step);
                let call = self.shop.gateway.find(&reference).await.ok();
                let has_stored_error = self.shop.gateway.ledger().errors.contains(&reference);
                let step = step["name"].as_str().map(str::to_owned);
                let facts = Facts { step, has_wrong_result, call, has_stored_error, ..Facts::default() };
                findings.extend(self.finding(line, &facts));
            }
        }
        findings
    }

    /// Returns whether every finding was accepted.
    pub(super) fn apply(&self, findings: &[Value]) -> bool {
        let lines: String = findings.iter().map(|finding| format!("{finding}\n")).collect();
        // The table's row with `settle` asks for this retention.
        self.run(&["apply", "-", "--retention", "24h", "--dry-run"], &lines);
        self.output(&["apply", "-", "--retention", "24h", "--yes"], &lines).status.success()
    }

    /// Repeats the finding with a new line if a recovery has started since the listing, as the runbook says.
    pub(super) async fn settle_step(&self, mut line: Value, step: &str, result: &Value) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            line["action"] = "settle-step".into();
            line["step"] = step.into();
            line["result"] = result.clone();
            if self.apply(slice::from_ref(&line)) {
                return;
            }
            assert!(Instant::now() < deadline, "{line}");
            line = self.line_of(line["key"].as_str().unwrap()).await;
        }
    }

    /// Returns a saved result from the field `steps` or `receipts`, with the command that the runbook prints.
    pub(super) fn result_of(&self, line: &Value, field: &str, name: &str) -> Value {
        let printed = RUNBOOK.split('`').find(|code| code.starts_with("idempotency show") && code.contains("--json"));
        let words = printed.unwrap().split_whitespace().skip(1).map(|word| match word {
            "KEY" => line["key"].as_str().unwrap(),
            "SCOPE" => line["scope"].as_str().unwrap(),
            word => word,
        });
        let shown: Value = self.run(&Vec::from_iter(words), "").parse().unwrap();
        shown[field].as_array().unwrap().iter().find(|entry| entry["name"] == name).unwrap()["result"].clone()
    }

    /// Returns the reference that a step has sent.
    fn reference(&self, line: &Value, step: &Value) -> String {
        let has_own = step["name"] == "send" && self.mistake != Some(Mistake::LooksUpListedKey);
        let reference = if has_own { self.result_of(line, "receipts", "debit") } else { step["key"].clone() };
        reference.as_str().unwrap().to_owned()
    }

    /// Returns the listed line with the fields of the first matching row, or `None` if that row omits the line.
    fn finding(&mut self, line: &Value, facts: &Facts) -> Option<Value> {
        let (row, advice) = table().find(|(row, _)| facts.matches(row)).expect("a row matches");
        self.unused_rows.remove(row);
        let mut action = advice.strip_prefix(r#"`"action": ""#)?.split('"').next()?;
        if self.mistake == Some(Mistake::RetractsFailedCalls) && row.contains("declined or reversed") {
            action = "retract-step";
        }
        let mut finding = line.clone();
        finding["action"] = action.into();
        if let Some(step) = &facts.step {
            finding["step"] = json!(step);
        }
        if action == "settle-step" {
            finding["result"] = facts.result();
        }
        if action == "settle" {
            finding["response"] = json!({ "status": 201 });
        }
        Some(finding)
    }

    /// Runs the CLI, and returns what it has printed.
    fn run(&self, arguments: &[&str], input: &str) -> String {
        String::from_utf8(self.output(arguments, input).stdout).unwrap()
    }

    /// A recovery can get in a finding's way, which the exit code 3 reports.
    fn output(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = Command::new(env::current_exe().unwrap().with_file_name("idempotency"));
        command.args(arguments).env("IDEMPOTENCY_STORE", &self.shop.url);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let output = block_in_place(|| {
            process.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
            process.wait_with_output().unwrap()
        });
        assert!(matches!(output.status.code(), Some(0 | 3)), "{arguments:?}: {output:?}");
        output
    }
}
