//! Sums up the crashed requests that the background scan has found, in gauges and in one warning.
//!
//! The scan keeps a [`Finding`] for each such request, and calls [`Reporter::report`] whenever it has read some. The
//! gauges count three kinds:
//!
//! * *Partially completed*: the request has called another service (a *step*) or committed a transaction (a *commit*),
//!   and has not been finished. [`HalfDone::records`] counts these.
//! * *Stuck*: no recovery function can finish the request, so it needs a retry or an operator.
//! * *Blocked*: the handler may not run twice, so its retries are rejected.
//!
//! A partially completed request is normal for a few minutes. The warning is about those that are *overdue*, which
//! means that a retry or a recovery should have finished them by now. It is logged when things get worse, and otherwise
//! once an hour. The warnings about single keys come from the examiner.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    finding::{Finding, Status, UnfinishedWork},
    findings::Findings,
};
use crate::observe::{self, Event, HalfDone, HalfDoneGauges};

/// How often a warning of the scan is repeated while its cause stays the same.
pub(super) const REMINDER_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Sets the gauges of one scan, and limits how often it warns about overdue records.
pub(super) struct Reporter {
    gauges: HalfDoneGauges,
    /// Whether the scan has found something, or has read a listing to its end. Until then the gauges are not set,
    /// because having no findings does not mean that the store has no unfinished work.
    has_meaningful_counts: bool,
    last_warning: Option<Warning>,
}

/// The totals over all findings.
#[derive(Default)]
struct Totals {
    counts: HalfDone,
    overdue: Overdue,
}

/// The records that no retry and no recovery has finished in time.
#[derive(Clone, Copy, Default)]
struct Overdue {
    records: u64,
    /// Whether any of these records has steps, and not only commits.
    has_steps: bool,
}

/// A warning about overdue records that has been logged.
#[derive(Clone, Copy)]
struct Warning {
    overdue: Overdue,
    logged_at: Instant,
}

impl Reporter {
    pub(super) fn new() -> Self {
        Self { gauges: HalfDoneGauges::new(), has_meaningful_counts: false, last_warning: None }
    }

    /// Lets [`report`](Self::report) set the gauges even to zero. Call this after a listing has been read to its end.
    pub(super) fn enable_gauges(&mut self) {
        self.has_meaningful_counts = true;
    }

    /// Sets the gauges, and warns about overdue records if a warning is due.
    pub(super) fn report(&mut self, findings: &Findings) {
        let mut totals = Totals::default();
        for finding in findings.iter() {
            totals.add(finding);
        }
        let Totals { counts, overdue } = totals;

        if counts.records + counts.stuck + counts.blocked > 0 {
            self.has_meaningful_counts = true;
        }
        if self.has_meaningful_counts {
            self.gauges.set(counts);
        }

        if overdue.records > 0 {
            self.warn_if_due(overdue, counts);
            return;
        }
        // Nothing is overdue, so the next overdue record should be logged at once. But a record also stops counting
        // while it is being retried. If that retry fails, it is the same problem as before, and no reason for a new
        // warning.
        let may_fail_again = findings.iter().any(|finding| finding.status == Status::Undecided);
        if !may_fail_again {
            self.last_warning = None;
        }
    }

    fn warn_if_due(&mut self, overdue: Overdue, counts: HalfDone) {
        let is_due = self.last_warning.is_none_or(|warning| {
            overdue.is_worse_than(warning.overdue) || warning.logged_at.elapsed() >= REMINDER_INTERVAL
        });
        if !is_due {
            return;
        }
        self.last_warning = Some(Warning { overdue, logged_at: Instant::now() });

        // The warning counts only the overdue records, whereas the gauge counts all.
        let counts = HalfDone { records: overdue.records, ..counts };
        if overdue.has_steps {
            observe::emit(&Event::StepsOverdue(counts));
        } else {
            observe::emit(&Event::CommitsOverdue(counts));
        }
    }
}

impl Totals {
    fn add(&mut self, finding: &Finding) {
        match finding.status {
            Status::Undecided | Status::NothingToDo => {}
            Status::Blocked { .. } => self.counts.blocked += 1,
            Status::Refused { is_stuck } => self.counts.stuck += u64::from(is_stuck),
            Status::PartiallyCompleted(work) => self.add_unfinished(work, finding.age()),
            Status::Unreadable { is_overdue } => {
                // The record may have any steps, and no recovery can read them.
                let work = UnfinishedWork { is_overdue, is_stuck: is_overdue, has_steps: true };
                self.add_unfinished(work, finding.age());
            }
        }
    }

    fn add_unfinished(&mut self, work: UnfinishedWork, age: Duration) {
        self.counts.records += 1;
        self.counts.stuck += u64::from(work.is_stuck);
        self.counts.oldest = self.counts.oldest.max(age);

        if work.is_overdue {
            self.overdue.records += 1;
            self.overdue.has_steps |= work.has_steps;
        }
    }
}

impl Overdue {
    fn is_worse_than(self, earlier: Self) -> bool {
        let has_first_steps = self.has_steps && !earlier.has_steps;
        self.records > earlier.records || has_first_steps
    }
}
