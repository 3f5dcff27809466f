//! The `apply` command, which runs `settle-step`, `retract-step` or `resume` for each line of a file.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::json;
use tower_idempotency::{
    IdempotencyLayer,
    listing::Stage,
    store::{Inspect, Record, State},
};

use crate::{
    confirm::confirm,
    failure::{Failure, with_causes},
    findings::{Finding, Findings},
    options::Options,
    output::{Output, print_error},
    quote::{self, visible, word},
    resume::{Change, Checked},
    sealing::check_encryption,
    settle::expect_abandoned,
    store::{self, Backend},
};

/// The command stops after this many store failures in a row, because each further line would only time out.
const MOST_FAILURES: usize = 5;

/// Progress is shown after this many lines, or after this time.
const PROGRESS: (usize, Duration) = (500, Duration::from_secs(5));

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

/// How many lines have had each outcome.
#[derive(Default)]
struct Counts([usize; 5]);

struct Applier {
    backend: Backend,
    layer: IdempotencyLayer<Arc<dyn Inspect>>,
    /// Whether a record has shown that the service can read what this run writes.
    is_encryption_checked: bool,
}

pub(crate) async fn apply(options: &Options, file: &str, output: &mut Output) -> Result<(), Failure> {
    let backend = store::open(options).await?;
    if file == "-" && !options.yes {
        return Err(Failure::Usage("cannot ask for confirmation while reading standard input; add --yes".to_owned()));
    }
    let mut findings = Findings::open(file)?;
    confirm(options, "Settled steps are never called again, and retracted steps will be. Is every finding correct?")?;
    let layer = IdempotencyLayer::new(Arc::clone(&backend.store));
    let mut applier = Applier { backend, layer, is_encryption_checked: false };
    let (mut counts, mut failures, mut shown_at) = (Counts::default(), 0, Instant::now());
    while let Some(finding) = findings.read()? {
        let id = finding.as_ref().ok().map(|finding| finding.id.clone());
        let (outcome, message) = match finding {
            Err(why) => (Outcome::Invalid, why),
            Ok(finding) => match applier.apply(&finding).await {
                Ok(done) => done,
                Err(Failure::Unchanged(why)) => (Outcome::Rejected, why),
                Err(Failure::Store(why)) => (Outcome::Failed, why),
                // The options are wrong for every line.
                Err(failure) => return Err(failure),
            },
        };
        let (line, name) = (findings.line, outcome.name());
        let place = id.as_ref().map(|id| format!(" {} {}", quote::key(id.key()), quote::scope(Some(id.scope()))));
        let (scope, key) = id.as_ref().map(|id| (id.scope().as_str(), id.key().as_str())).unzip();
        let document = json!({ "line": line, "scope": scope, "key": key, "outcome": name, "message": message });
        let text = format!("line {line}: {name}{}: {}", place.unwrap_or_default(), visible(&message));
        // A closed pipe must not end the run half way, with the exit code of a success.
        let _ = output.print(&text, &document).and_then(|()| output.flush());
        counts.0[outcome as usize] += 1;
        failures = if outcome == Outcome::Failed { failures + 1 } else { 0 };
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
    counts.conclude()
}

impl Applier {
    async fn apply(
        &mut self,
        Finding { id, looked_up, change, stuck }: &Finding,
    ) -> Result<(Outcome, String), Failure> {
        let record = match self.backend.store.lookup(id).await {
            Err(error) if error.is_damaged() => return Err(Failure::Unchanged(with_causes(&error))),
            record => record?,
        };
        if let Some(why) = record.as_ref().and_then(|record| already_done(record, change)) {
            return Ok((Outcome::Skipped, why));
        }
        let record = expect_abandoned(id, record)?;
        if !self.is_encryption_checked {
            check_encryption(&self.backend, id.scope(), Some(id)).await?;
            self.is_encryption_checked = true;
        }
        let mut checked = match Checked::new(&*self.backend.store, id, record, change, Some(*looked_up)).await {
            // The steps of another key may be readable.
            Err(Failure::Usage(why)) => return Err(Failure::Unchanged(why)),
            checked => checked?,
        };
        checked.note_stuck(stuck.as_deref());
        let mut message = checked.perform(&self.layer).await?;
        message.extend(checked.warning().map(|warning| format!("; {warning}")));
        Ok((Outcome::Applied, message))
    }
}

/// Says why there is nothing to do, if an earlier run has applied the finding or the work has continued by itself.
fn already_done(record: &Record, change: &Change) -> Option<String> {
    if let State::Completed(response) = &record.state {
        return Some(format!("the key is completed, with {}", response.status()));
    }
    let (name, steps) = (change.step()?, record.decode_steps().ok()?);
    let step = steps.iter().find(|step| step.name() == name)?;
    let state = match (change, Stage::of(step)) {
        (Change::Settle(_, result), Stage::Settled | Stage::Finished) if step.result() == Some(result.get()) => {
            "already has this result"
        }
        (Change::Retract(_), Stage::Retracted) => "is already retracted",
        (Change::Retract(_), Stage::Finished) => "has finished since",
        _ => return None,
    };
    Some(format!("the step {} {state}", word(name)))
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
        self.0.iter().sum()
    }

    /// Prints the counts, and fails with the exit code of the worst outcome.
    fn conclude(&self) -> Result<(), Failure> {
        match Outcome::ALL.into_iter().rfind(|outcome| self.0[*outcome as usize] > 0) {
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
        let counts = Outcome::ALL.map(|outcome| format!("{} {}", self.0[outcome as usize], outcome.name()));
        write!(f, "{} findings: {}", self.total(), counts.join(", "))
    }
}
