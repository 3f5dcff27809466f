//! The `apply` command, which runs `settle-step`, `retract-step` or `resume` for each line of a file.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;
use serde_json::json;
use tower_idempotency::{
    IdempotencyLayer,
    listing::Stage,
    store::{Inspect, Record, RecordId, State},
};

use crate::{
    confirm::confirm,
    dry_run::DryRun,
    failure::{Failure, with_causes},
    findings::{Finding, Findings},
    interrupt,
    options::{self, Options},
    output::{Output, print_error},
    quote::{self, visible, word},
    resume::{Change, Checked},
    sealing::{PLAIN_RECORD, check_encryption, would_seal_plain},
    settle::expect_abandoned,
    store::{self, Backend},
};

/// The command stops after this many store failures in a row, because each further line would only time out.
const MOST_FAILURES: usize = 5;

/// Progress is shown after this many lines, or after this time.
const PROGRESS: (usize, Duration) = (500, Duration::from_secs(5));

const QUESTION: &str = "Settled steps are never called again, and retracted steps will be. Is every finding correct?";

/// The outcome of one line.
#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Applied,
    /// There was nothing left to do.
    Skipped,
    /// The finding does not fit the state of the record.
    Rejected,
    Invalid,
    /// The store has failed.
    Failed,
}

/// What is printed for one line.
struct Report {
    outcome: Outcome,
    message: String,
    warnings: Vec<String>,
    /// The stored status, if the key is completed.
    status: Option<StatusCode>,
}

#[derive(Default)]
struct Counts {
    /// How many lines have had each outcome.
    outcomes: [usize; 5],
    with_warnings: usize,
    is_dry_run: bool,
}

struct Applier {
    backend: Backend,
    layer: IdempotencyLayer<Arc<dyn Inspect>>,
    /// Whether a record has shown that the service can read what this run writes.
    is_encryption_checked: bool,
    dry_run: Option<DryRun>,
}

pub(crate) async fn apply(options: &Options, input: &options::Findings, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    if input.file == "-" && !options.yes && !input.dry_run {
        return Err(Failure::Usage("cannot ask for confirmation while reading standard input; add --yes".to_owned()));
    }
    let findings = Findings::open(&input.file)?;
    if !input.dry_run {
        confirm(options, QUESTION)?;
    }
    interrupt::defer()?;
    let layer = IdempotencyLayer::new(Arc::clone(&backend.store));
    let dry_run = input.dry_run.then(DryRun::default);
    let mut applier = Applier { backend, layer, is_encryption_checked: false, dry_run };
    let mut counts = Counts { is_dry_run: input.dry_run, ..Counts::default() };
    let mut lines = findings.lines();
    let mut failures = 0;
    let mut shown_at = Instant::now();
    loop {
        let next = tokio::select! {
            biased;
            () = interrupt::requested() => return Err(Failure::Interrupted(format!("interrupted; {counts}"))),
            next = lines.recv() => next,
        };
        let (line, finding) = match next {
            Some(Err(Failure::Usage(why))) => return Err(Failure::Usage(format!("{why}; {counts}"))),
            Some(next) => next?,
            None => break,
        };
        let report = match &finding {
            Ok(finding) => applier.report(line, finding).await?,
            Err(why) => Report::new(Outcome::Invalid, why.clone()),
        };
        // In a dry run, the other lines would only hide the ones that need attention.
        if !input.dry_run || report.outcome != Outcome::Applied || !report.warnings.is_empty() {
            report.print(line, finding.as_ref().ok().map(|finding| &finding.id), output);
        }
        counts.outcomes[report.outcome as usize] += 1;
        counts.with_warnings += usize::from(!report.warnings.is_empty());
        failures = if report.outcome == Outcome::Failed { failures + 1 } else { 0 };
        if failures == MOST_FAILURES {
            return Err(Failure::Store(format!(
                "the store keeps failing, so this stopped after line {line}; {counts}"
            )));
        }
        if counts.total().is_multiple_of(PROGRESS.0) || shown_at.elapsed() >= PROGRESS.1 {
            print_error(format_args!("so far {counts}"));
            shown_at = Instant::now();
        }
    }
    if let Some(dry_run) = applier.dry_run {
        // A closed pipe must not hide the exit code.
        let _ = dry_run.print(output);
    }
    counts.conclude()
}

impl Applier {
    async fn report(&mut self, line: usize, finding: &Finding) -> Result<Report, Failure> {
        let mut report = match self.dry_run.as_mut().map_or(Ok(None), |dry_run| dry_run.add(line, finding)) {
            Err(why) => return Ok(Report::new(Outcome::Invalid, why)),
            Ok(Some(first)) => Report::new(Outcome::Skipped, format!("line {first} has the same finding")),
            Ok(None) => match self.apply(finding).await {
                Ok(report) => report,
                Err(Failure::Unchanged(why)) => Report::new(Outcome::Rejected, why),
                Err(Failure::Store(why)) => Report::new(Outcome::Failed, why),
                // The options are wrong for every line.
                Err(failure) => return Err(failure),
            },
        };
        report.warnings.extend(finding.warning());
        Ok(report)
    }

    async fn apply(&mut self, Finding { id, looked_up, change, stuck }: &Finding) -> Result<Report, Failure> {
        let record = match self.backend.store.lookup(id).await {
            Err(error) if error.is_damaged() => return Err(Failure::Unchanged(with_causes(&error))),
            record => record?,
        };
        if let Some(report) = record.as_ref().and_then(|record| already_done(record, change)) {
            return Ok(report);
        }
        let record = expect_abandoned(id, record)?;
        if would_seal_plain(&self.backend, id).await? {
            return Err(Failure::Unchanged(PLAIN_RECORD.to_owned()));
        }
        if !self.is_encryption_checked {
            check_encryption(&self.backend, id.scope(), Some(id)).await?;
            self.is_encryption_checked = true;
        }
        // A second result from one listing is a contradiction, such as a join with two rows for the key.
        let mut checked = match Checked::new(&*self.backend.store, id, record, change, *looked_up, false).await {
            // The steps of another key may be readable.
            Err(Failure::Usage(why)) => return Err(Failure::Unchanged(why)),
            checked => checked?,
        };
        checked.note_stuck(stuck.as_deref());
        let message = match self.dry_run {
            Some(_) => "only in this dry run".to_owned(),
            None => checked.perform(&self.layer).await?,
        };
        Ok(Report { warnings: checked.warnings, ..Report::new(Outcome::Applied, message) })
    }
}

impl Report {
    fn new(outcome: Outcome, message: String) -> Self {
        Self { outcome, message, warnings: Vec::new(), status: None }
    }

    fn print(&self, line: usize, id: Option<&RecordId>, output: &mut Output) {
        let name = self.outcome.name();
        let mut message = self.message.clone();
        message.extend(self.warnings.iter().map(|warning| format!("; warning: {warning}")));
        let place = id.map(|id| format!(" {} {}", quote::key(id.key()), quote::scope(Some(id.scope()))));
        let text = format!("line {line}: {name}{}: {}", place.unwrap_or_default(), visible(&message));
        let document = json!({
            "line": line,
            "scope": id.map(|id| id.scope().as_str()),
            "key": id.map(|id| id.key().as_str()),
            "outcome": name,
            "message": message,
            "warnings": self.warnings,
            "response_status": self.status.map(u16::from),
        });
        // A closed pipe must not end the run half way, with the exit code of a success.
        let _ = output.print(&text, &document).and_then(|()| output.flush());
    }
}

/// Says why there is nothing to do, if an earlier run has applied the finding or the work has continued by itself.
fn already_done(record: &Record, change: &Change) -> Option<Report> {
    if let State::Completed(response) = &record.state {
        let message = format!("the key is completed, with {}", response.status());
        return Some(Report { status: Some(response.status()), ..Report::new(Outcome::Skipped, message) });
    }
    let name = change.step()?;
    let steps = record.decode_steps().ok()?;
    let step = steps.iter().find(|step| step.name() == name)?;
    let state = match (change, Stage::of(step)) {
        (Change::Settle(_, result), Stage::Settled | Stage::Finished) if step.result() == Some(result.get()) => {
            "already has this result"
        }
        (Change::Retract(_), Stage::Retracted) => "is already retracted",
        (Change::Retract(_), Stage::Finished) => "has finished since",
        _ => return None,
    };
    Some(Report::new(Outcome::Skipped, format!("the step {} {state}", word(name))))
}

impl Outcome {
    const ALL: [Self; 5] = [Self::Applied, Self::Skipped, Self::Rejected, Self::Invalid, Self::Failed];

    fn name(self) -> &'static str {
        match self {
            Self::Applied => "applied",
            Self::Skipped => "skipped",
            Self::Rejected => "rejected",
            Self::Invalid => "invalid",
            Self::Failed => "failed",
        }
    }
}

impl Counts {
    fn total(&self) -> usize {
        self.outcomes.iter().sum()
    }

    /// Prints the counts, and fails with the exit code of the worst outcome.
    fn conclude(&self) -> Result<(), Failure> {
        match Outcome::ALL.into_iter().rfind(|outcome| self.outcomes[*outcome as usize] > 0) {
            Some(Outcome::Failed) => Err(Failure::Store(self.to_string())),
            Some(Outcome::Invalid) => Err(Failure::Usage(self.to_string())),
            Some(Outcome::Rejected) => Err(Failure::Unchanged(self.to_string())),
            Some(Outcome::Applied | Outcome::Skipped) | None => {
                print_error(self);
                Ok(())
            }
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = Outcome::ALL.map(|outcome| format!("{} {}", self.outcomes[outcome as usize], outcome.name()));
        write!(f, "{} findings: {}", self.total(), counts.join(", "))?;
        if self.with_warnings > 0 {
            write!(f, "; {} with a warning", self.with_warnings)?;
        }
        f.write_str(if self.is_dry_run { "; this was a dry run, so nothing was changed" } else { "" })
    }
}
