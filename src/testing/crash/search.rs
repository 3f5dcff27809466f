//! Chooses where each trial of a crash test crashes, and collects the verdicts.
//!
//! The first trial is the baseline, which has no crash. The second crashes at the first possible moment, and each
//! further trial at the first moment after the previous crash. So the crash points need not be known in advance, and
//! the search is over when a process gets to the end of its trial without dying.

use super::{
    process::{Moment, Process},
    report::{Harm, Report},
};

/// The progress of one crash test. [`test`](super::test()) and [`test_async`](super::test_async) run its trials.
#[derive(Debug)]
pub(super) struct Search {
    stage: Stage,
    report: Report,
}

/// Which trial was started last.
#[derive(Debug)]
enum Stage {
    NotStarted,
    /// The trial without a crash.
    Baseline,
    /// A trial in which this process is meant to die.
    Crashing(Process),
}

impl Search {
    pub(super) fn new() -> Self {
        Self { stage: Stage::NotStarted, report: Report::new() }
    }

    /// Starts the next trial and returns its process, or returns `None` if the test is over.
    pub(super) fn next_process(&mut self) -> Option<Process> {
        let process = match &self.stage {
            Stage::NotStarted => {
                self.stage = Stage::Baseline;
                return Some(Process::default());
            }
            // If the trial fails even without a crash, no crash is tried.
            Stage::Baseline if !self.report.is_safe() => return None,
            Stage::Baseline => Process::dying_after(Moment::default()),
            Stage::Crashing(previous) => self.process_after(previous)?,
        };
        self.stage = Stage::Crashing(process.clone());
        Some(process)
    }

    /// Returns a process that dies just after `previous` did. Returns `None` if `previous` has survived its trial,
    /// which means that no crash point is left.
    fn process_after(&self, previous: &Process) -> Option<Process> {
        let death = previous.death()?;

        let process = Process::dying_after(death.moment);
        if self.report.has_finding_at(Some(death)) {
            process.skip_retries_after(death);
        }
        Some(process)
    }

    /// Returns whether the check of a finished trial can find anything new.
    ///
    /// Each failed check prints its panic, so no check is repeated between two writes that already have a finding.
    pub(super) fn needs_verdict(&self, process: &Process) -> bool {
        !self.report.has_finding_at(process.death())
    }

    /// Adds the verdict of a finished trial to the report.
    pub(super) fn add_verdict(&mut self, process: &Process, verdict: Result<(), Harm>) {
        if matches!(self.stage, Stage::Baseline) {
            self.report.set_baseline(process.writes());
        }
        self.report.add_verdict(process, verdict);
    }

    pub(super) fn into_report(self) -> Report {
        self.report
    }
}
