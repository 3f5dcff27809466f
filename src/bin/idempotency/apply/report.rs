//! Prints the outcome of each line of `apply`, and derives the exit code from their totals.
//!
//! Outcomes go to standard output, and the totals go to standard error. A dry run prints only the lines that need
//! attention, and then how many findings there are for each step, action and kind of result. Errors of standard output
//! are ignored here, because a closed pipe would otherwise end the command half way, with the exit code of a success.

use std::{collections::BTreeMap, fmt, io};

use http::StatusCode;
use serde_json::json;

use super::{
    finding::{Action, Finding},
    input::Line,
};
use crate::{
    change::Change,
    failure::Failure,
    options::ApplyArgs,
    output::{Output, print_error},
    quote,
};

/// The outcome of one line. The variants are ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Applied,
    /// There was nothing left to do.
    Skipped,
    /// The key has no record, so nothing shows whether the line was applied before or names the wrong key.
    NotFound,
    /// The finding does not fit the state of the record.
    Rejected,
    /// The line is malformed or incomplete, or contradicts another line.
    Invalid,
    /// The store has failed.
    Failed,
}

/// What is printed for one line.
pub(super) struct Report {
    pub(super) outcome: Outcome,
    pub(super) message: String,
    warnings: Vec<String>,
    /// The stored status, if the line was skipped because its key is completed.
    stored_status: Option<StatusCode>,
}

/// Prints and counts the reports of one command.
pub(super) struct Reporter {
    totals: Totals,
    /// The number of findings in each group. Only a dry run counts them.
    groups: BTreeMap<Group, usize>,
}

/// The numbers of lines that have been reported so far. They display as one sentence.
pub(super) struct Totals {
    by_outcome: BTreeMap<Outcome, usize>,
    with_warnings: usize,
    is_dry_run: bool,
}

/// The findings that a dry run counts together.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    step: Option<String>,
    action: &'static str,
    /// The kind of a settled step's result, which keeps successes and declines apart.
    result_kind: Option<&'static str>,
}

impl Outcome {
    const ALL: [Self; 6] = [Self::Applied, Self::Skipped, Self::NotFound, Self::Rejected, Self::Invalid, Self::Failed];
}

impl Report {
    pub(super) fn new(outcome: Outcome, message: String) -> Self {
        Self { outcome, message, warnings: Vec::new(), stored_status: None }
    }

    pub(super) fn applied(message: String, warnings: Vec<String>) -> Self {
        Self { outcome: Outcome::Applied, message, warnings, stored_status: None }
    }

    /// Creates the report for a line that is skipped because its key has a response with this status.
    pub(super) fn already_completed(status: StatusCode) -> Self {
        let message = format!("the key is completed, with {status}");
        Self { outcome: Outcome::Skipped, message, warnings: Vec::new(), stored_status: Some(status) }
    }
}

impl Reporter {
    pub(super) fn new(args: &ApplyArgs) -> Self {
        let totals = Totals { by_outcome: BTreeMap::new(), with_warnings: 0, is_dry_run: args.dry_run };
        Self { totals, groups: BTreeMap::new() }
    }

    pub(super) fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Counts a well-formed finding for the overview at the end of a dry run.
    pub(super) fn count_finding(&mut self, finding: &Finding) {
        if self.totals.is_dry_run {
            *self.groups.entry(Group::of(&finding.action)).or_default() += 1;
        }
    }

    /// Prints the report for a line, and adds it to the totals.
    pub(super) fn report(&mut self, line: &Line, report: &Report, output: &mut Output) {
        let has_warnings = !report.warnings.is_empty();

        // In a dry run, the good lines would only hide those that need attention.
        let needs_attention = report.outcome != Outcome::Applied || has_warnings;
        if needs_attention || !self.totals.is_dry_run {
            let _ = self.print_report(line, report, output);
        }

        *self.totals.by_outcome.entry(report.outcome).or_default() += 1;
        if has_warnings {
            self.totals.with_warnings += 1;
        }
    }

    fn print_report(&self, line: &Line, report: &Report, output: &mut Output) -> io::Result<()> {
        let outcome = self.totals.outcome_name(report.outcome);
        let mut message = report.message.clone();
        for warning in &report.warnings {
            message.push_str(&format!("; warning: {warning}"));
        }

        let id = line.finding.as_ref().ok().map(|finding| &finding.id);
        let key_and_scope = match id {
            Some(id) => format!(" {} {}", quote::key(id.key()), quote::scope(Some(id.scope()))),
            None => String::new(),
        };

        let text = format!("line {}: {outcome}{key_and_scope}: {}", line.number, quote::visible(&message));
        let document = json!({
            "line": line.number,
            "scope": id.map(|id| id.scope().as_str()),
            "key": id.map(|id| id.key().as_str()),
            "outcome": outcome,
            "message": message,
            "warnings": report.warnings,
            "response_status": report.stored_status.map(u16::from),
        });
        output.print(&text, &document)?;
        output.flush()
    }

    /// Ends the command after its last line. Prints the totals, or fails with them and the worst line's exit code.
    pub(super) fn finish(&self, output: &mut Output) -> Result<(), Failure> {
        if self.totals.is_dry_run {
            let _ = self.print_groups(output);
        }

        let totals = self.totals.to_string();
        let worst_outcome = self.totals.by_outcome.keys().max();
        match worst_outcome {
            Some(Outcome::Failed) => Err(Failure::Store(totals)),
            Some(Outcome::Invalid) => Err(Failure::Usage(totals)),
            Some(Outcome::NotFound | Outcome::Rejected) => Err(Failure::Unchanged(totals)),
            Some(Outcome::Applied | Outcome::Skipped) | None => {
                print_error(totals);
                Ok(())
            }
        }
    }

    fn print_groups(&self, output: &mut Output) -> io::Result<()> {
        for (Group { step, action, result_kind }, count) in &self.groups {
            let text = match (step, result_kind) {
                (Some(step), Some(kind)) => format!("{}: {count} to settle as {kind}", quote::word(step)),
                (Some(step), None) => format!("{}: {count} to retract", quote::word(step)),
                (None, _) => format!("{count} to {action}"),
            };
            output.print(&text, &json!({ "step": step, "action": action, "result": result_kind, "count": count }))?;
        }
        output.flush()
    }
}

impl Totals {
    fn outcome_name(&self, outcome: Outcome) -> &'static str {
        match outcome {
            Outcome::Applied if self.is_dry_run => "would be applied",
            Outcome::Applied => "applied",
            Outcome::Skipped => "skipped",
            Outcome::NotFound => "not found",
            Outcome::Rejected => "rejected",
            Outcome::Invalid => "invalid",
            Outcome::Failed => "failed",
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: usize = self.by_outcome.values().sum();
        let counts = Outcome::ALL.map(|outcome| {
            let count = self.by_outcome.get(&outcome).unwrap_or(&0);
            format!("{count} {}", self.outcome_name(outcome))
        });
        write!(f, "{lines} findings: {}", counts.join(", "))?;

        if self.with_warnings > 0 {
            write!(f, "; {} with a warning", self.with_warnings)?;
        }
        if self.is_dry_run {
            f.write_str("; this was a dry run, so nothing was changed")?;
        }
        Ok(())
    }
}

impl Group {
    fn of(action: &Action) -> Self {
        match action {
            Action::Change(Change::SettleStep { step, result }) => {
                Self { step: Some(step.clone()), action: "settle-step", result_kind: Some(result_kind(result.get())) }
            }
            Action::Change(Change::RetractStep { step }) => {
                Self { step: Some(step.clone()), action: "retract-step", result_kind: None }
            }
            Action::Change(Change::Resume) => Self { step: None, action: "resume", result_kind: None },
            Action::Settle(_) => Self { step: None, action: "settle", result_kind: None },
            Action::Release => Self { step: None, action: "release", result_kind: None },
        }
    }
}

/// Names the kind of a valid JSON value. A serialized `Result` is named by its variant.
fn result_kind(json: &str) -> &'static str {
    match json.as_bytes() {
        b"null" => "null",
        b"true" => "true",
        b"false" => "false",
        [b'"', ..] => "a string",
        [b'[', ..] => "an array",
        [b'{', rest @ ..] if rest.trim_ascii_start().starts_with(br#""Ok""#) => "Ok",
        [b'{', rest @ ..] if rest.trim_ascii_start().starts_with(br#""Err""#) => "Err",
        [b'{', ..] => "an object",
        _ => "a number",
    }
}
