//! Finds the lines in the input of `apply` that repeat or contradict each other.
//!
//! Two findings are compared if they are about the same step of a key, or if both end the same key. A regular file is
//! added to the [`Comparison`] twice: in advance when it is opened, and again while it is applied. The second pass
//! therefore reports both lines of a contradiction. A pipe is read only once, so only its later line is reported.

use std::collections::HashMap;

use tower_idempotency::{listing::result_hash, store::RecordId};

use super::finding::{Action, Finding};
use crate::change::Change;

/// The findings that have been read so far.
#[derive(Default)]
pub(super) struct Comparison {
    first_findings: HashMap<Subject, FirstFinding>,
}

/// How a finding relates to the other lines of its input.
pub(super) enum Agreement {
    /// No earlier line has the same subject, and no known line contradicts the finding.
    First,
    /// An earlier line has the same finding.
    Repeats { first_line: usize },
    /// Another line has a different finding about the same subject.
    Contradicts { other_line: usize },
}

/// What a finding is about.
#[derive(PartialEq, Eq, Hash)]
struct Subject {
    id: RecordId,
    /// The step that the finding settles or retracts, or `None` if it settles or releases the whole key.
    step: Option<String>,
}

/// The first finding about a subject.
struct FirstFinding {
    line: usize,
    /// A hash of the step's result or of the key's response. A retraction and a release have none.
    hash: Option<[u8; 32]>,
    /// The first line that has a different finding about the same subject.
    contradicted_by: Option<usize>,
}

impl Comparison {
    /// Adds the finding in `line`, and compares it with the findings that were added before.
    pub(super) fn add(&mut self, line: usize, finding: &Finding) -> Agreement {
        let (step, hash) = match &finding.action {
            // Resuming a key states nothing that another line could contradict.
            Action::Change(Change::Resume) => return Agreement::First,
            Action::Change(Change::SettleStep { step, result }) => (Some(step), Some(result_hash(result.get()))),
            Action::Change(Change::RetractStep { step }) => (Some(step), None),
            Action::Settle(response) => (None, Some(result_hash(&format!("{response:?}")))),
            Action::Release => (None, None),
        };
        let subject = Subject { id: finding.id.clone(), step: step.cloned() };
        let first = self.first_findings.entry(subject).or_insert(FirstFinding { line, hash, contradicted_by: None });

        if first.hash != hash {
            first.contradicted_by.get_or_insert(line);
            return Agreement::Contradicts { other_line: first.line };
        }
        if let Some(other_line) = first.contradicted_by {
            return Agreement::Contradicts { other_line };
        }
        if first.line == line { Agreement::First } else { Agreement::Repeats { first_line: first.line } }
    }
}
