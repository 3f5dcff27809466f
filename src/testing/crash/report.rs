//! The findings of a crash test, and how they are printed.
//!
//! The [`Search`](super::search::Search) adds the verdict of each trial to the [`Report`]. A failed trial becomes a
//! [`Finding`], which locates the crash by the store's writes before and after it. The printed report adds advice that
//! fits the kind of harm and the location.

use std::fmt;

use super::process::{Death, MAX_TRIES, Process, Write};

/// The result of a crash test. Print it to see the crash points at which your check failed, with advice for each.
///
/// The report has at most one finding between any two consecutive writes to the store.
#[derive(Debug)]
pub struct Report {
    /// The writes of the trial without a crash, by which all crashes are located.
    writes: Vec<Write>,
    /// How many crashes were checked.
    crashes: usize,
    findings: Vec<Finding>,
}

/// A failed trial.
#[derive(Debug)]
struct Finding {
    /// Where the process died, or `None` if the trial failed without a crash.
    between: Option<WritesAround>,
    harm: Harm,
    /// Whether the retry ran another version of the handler.
    has_deployed: bool,
}

/// The last write before a crash and the first write after it. `None` stands for the start or the end of the run.
type WritesAround = [Option<Write>; 2];

/// Why a trial has failed.
#[derive(Debug)]
pub(super) enum Harm {
    /// The check has panicked with this message.
    FailedCheck(String),
    /// The client has accepted no response in [`MAX_TRIES`] tries.
    NoFinalResponse,
    /// A run wrote from a runtime outside the simulated process, which the test cannot crash.
    Escaped,
    /// A run has succeeded after it had dropped a guard of its transaction, which undid that guard's writes.
    DroppedGuard,
}

impl Report {
    /// Returns whether your check passed after every simulated crash. Some bugs are
    /// [beyond this test](super#what-it-cannot-see).
    ///
    /// In transactional mode, the result is also `false` if the handler succeeded after it had dropped a guard without
    /// `commit` or `rollback`, because that response is stored without the guard's writes.
    #[must_use]
    pub fn is_safe(&self) -> bool {
        self.findings.is_empty()
    }

    pub(super) fn new() -> Self {
        Self { writes: Vec::new(), crashes: 0, findings: Vec::new() }
    }

    /// Sets the writes of the trial without a crash, by which all crashes are located.
    pub(super) fn set_baseline(&mut self, writes: Vec<Write>) {
        self.writes = writes;
    }

    /// Returns whether there is a finding between the same two writes as `death`. For `None`, returns whether a trial
    /// has failed without a crash.
    pub(super) fn has_finding_at(&self, death: Option<Death>) -> bool {
        let between = death.map(|death| self.writes_around(death));
        self.findings.iter().any(|finding| finding.between == between)
    }

    /// Counts the crash of a finished trial, if it had one, and adds a finding if the trial has failed.
    pub(super) fn add_verdict(&mut self, process: &Process, verdict: Result<(), Harm>) {
        let death = process.death();
        if death.is_some() {
            self.crashes += 1;
        }

        if let Err(harm) = verdict {
            let between = death.map(|death| self.writes_around(death));
            self.findings.push(Finding { between, harm, has_deployed: process.has_deployed() });
        }
    }

    fn writes_around(&self, death: Death) -> WritesAround {
        // If a trial has made more writes than the baseline, its crash counts as one after the baseline's last write.
        let confirmed = death.writes.min(self.writes.len());
        let (earlier, later) = self.writes.split_at(confirmed);
        [earlier.last().cloned(), later.first().cloned()]
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // If the baseline fails, no crash is tried, so there are none to count.
        let fails_without_crash = self.has_finding_at(None);
        if !fails_without_crash {
            writeln!(f, "{} of {} crashes do harm\n", self.findings.len(), self.crashes)?;
        }

        for finding in &self.findings {
            writeln!(f, "{finding}\n")?;
        }
        if self.writes.is_empty() {
            writeln!(f, "The test saw no write to a store. Send a key, and wrap the store with `Process::watch`.\n")?;
        }
        writeln!(f, "{NOT_TESTED}")
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.between {
            Some([before, after]) => {
                let before = before.as_ref().map_or("the start".into(), Write::to_string);
                let after = after.as_ref().map_or("the end".into(), Write::to_string);
                write!(f, "if the process dies between {before} and {after}:")?;
            }
            None => f.write_str("the trial fails without any crash:")?,
        }

        write!(f, "\n    {}", self.describe_harm())?;
        for advice in self.advice() {
            write!(f, "\n    {advice}")?;
        }
        Ok(())
    }
}

impl Finding {
    /// Says what went wrong. Further lines of the text are indented like the first.
    fn describe_harm(&self) -> String {
        match &self.harm {
            Harm::FailedCheck(message) => message.trim().replace('\n', "\n    "),
            Harm::NoFinalResponse if self.has_deployed => {
                format!("the client got no final response from the next version in {MAX_TRIES} tries")
            }
            Harm::NoFinalResponse => format!("the client tried {MAX_TRIES} times and got no final response"),
            Harm::Escaped => "the handler runs on a runtime that the test cannot crash; start it within `send`".into(),
            Harm::DroppedGuard => {
                "the handler succeeded, but dropped a guard from `start`, which undid its writes".into()
            }
        }
    }

    /// Returns the paragraphs of advice that fit this finding.
    fn advice(&self) -> &'static [&'static str] {
        match self.harm {
            Harm::FailedCheck(_) => match self.circumstance() {
                Circumstance::NoCrash => &[],
                Circumstance::Deployment => &[KEEP_STEPS_COMPATIBLE],
                Circumstance::CrashInStep => &[CHECK_DEDUPLICATION],
                Circumstance::CrashOutsideSteps => &[MOVE_SIDE_EFFECTS_INTO_STEPS],
            },
            Harm::NoFinalResponse => match self.circumstance() {
                Circumstance::NoCrash => &[ACCEPT_OWN_CONFLICT, LET_RETRIES_FINISH],
                Circumstance::Deployment => &[KEEP_STEPS_COMPATIBLE],
                Circumstance::CrashInStep => &[LOOK_UP_FIRST_CALL, LET_RETRIES_FINISH],
                Circumstance::CrashOutsideSteps => &[MOVE_SIDE_EFFECTS_INTO_STEPS, LET_RETRIES_FINISH],
            },
            Harm::Escaped => &[],
            Harm::DroppedGuard => &[END_GUARDS],
        }
    }

    fn circumstance(&self) -> Circumstance {
        let Some([before, after]) = &self.between else {
            return Circumstance::NoCrash;
        };
        if self.has_deployed {
            return Circumstance::Deployment;
        }

        let follows_step_start = matches!(before, Some(Write::Intent(_)));
        let precedes_step_result = matches!(after, Some(Write::Step(_)));
        if follows_step_start || precedes_step_result {
            Circumstance::CrashInStep
        } else {
            Circumstance::CrashOutsideSteps
        }
    }
}

/// What happened before a trial failed, which points to the likely cause.
enum Circumstance {
    NoCrash,
    /// The process crashed, and the next version of the handler got the retry.
    Deployment,
    CrashInStep,
    CrashOutsideSteps,
}

// The test sees the writes to the store and the verdict of the check, but no call of a service. So advice says what to
// check, and not what is wrong.

const CHECK_DEDUPLICATION: &str = "\
    A retry repeats an unfinished step, and the test cannot see what the step sends. Check that it passes its key to \
    the service, that the service deduplicates by that key, and that the step does not take the rejection of a \
    duplicate for a failure. Give each other side effect in or before the step a step or commit of its own.";

const LOOK_UP_FIRST_CALL: &str = "\
    A retry repeats an unfinished step with the same key. If the service rejects a repeated key, look up the first \
    call within the step, and return its result as `Ok`.";

const MOVE_SIDE_EFFECTS_INTO_STEPS: &str = "\
    A retry repeats the code outside of steps and commits. Call other services in a step, and give them its key. \
    Write to your database in `commit` or `commit_once`, or in transactional mode in the transaction of the run.";

const ACCEPT_OWN_CONFLICT: &str =
    "If your handler's own response is a 409, let `send` accept it, because `is_final` does not.";

const LET_RETRIES_FINISH: &str = "\
    Each try repeats a step that returns `Err`, so return business errors as `Ok`, and respond to them with a \
    non-retryable status. If your layer blocks retries with `OnAbandoned::Refuse`, let `send` accept that response. \
    If it uses a connection pool, create that within `send`.";

const KEEP_STEPS_COMPATIBLE: &str = "\
    The next version got the retry. If the test passes without `retry_with`, keep the names of steps and items and \
    the types of results. A renamed step or a changed type blocks the key with `StepError::Changed`. Give a new field \
    `#[serde(default)]`, and guard a new step with a new field of the decision.";

const END_GUARDS: &str = "\
    End each guard with `tx.commit().await?`, even if it only reads. To undo its writes and release its locks on \
    purpose, call `tx.rollback().await?`.";

/// The last paragraph of every report, which lists what a crash test cannot find.
const NOT_TESTED: &str = "\
    Not tested: a crash that skips destructors, a crash where no `await` waits or within `spawn_blocking` or another \
    thread, tasks that still wait after the response, a second crash, concurrent requests, store failures, and \
    recoveries.";
