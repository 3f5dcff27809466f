//! Orders the trials: one without a crash, then one for each crash point.

use super::{
    process::{Moment, Process},
    report::{Harm, Report},
};

#[derive(Debug)]
pub(super) struct Search {
    pub(super) report: Report,
    previous: Option<Process>,
    is_crashing: bool,
}

impl Search {
    pub(super) fn new() -> Self {
        Self { report: Report::new(), previous: None, is_crashing: false }
    }

    /// Returns the process for the next trial, or `None` if the test is over.
    pub(super) fn next_process(&mut self) -> Option<Process> {
        let next = match &self.previous {
            None => Process::default(),
            Some(previous) if self.is_crashing => {
                let death = previous.death()?;
                Process::dying_after(death.moment, self.report.has_finding(Some(death)).then_some(death.writes))
            }
            Some(_) if self.report.is_safe() => Process::dying_after(Moment::default(), None),
            Some(_) => return None,
        };
        self.is_crashing = self.previous.replace(next.clone()).is_some();
        Some(next)
    }

    /// Returns whether the check can find anything new. Each failed check prints its panic, so none is repeated.
    pub(super) fn needs_verdict(&self, process: &Process) -> bool {
        !self.report.has_finding(process.death())
    }

    pub(super) fn add_verdict(&mut self, process: &Process, verdict: Result<(), Harm>) {
        if !self.is_crashing {
            self.report.writes = process.writes();
        }
        self.report.add(process, verdict);
    }
}
