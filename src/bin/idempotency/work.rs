//! Finds the [steps and commits](../../../ARCHITECTURE.md#glossary) that settling or releasing a key would erase.
//!
//! After `settle`, the rest of the handler never runs, and after `release`, a retry repeats the steps. So these
//! commands and `apply` reject a key with such work, unless the operator explicitly allows its erasure.

use std::fmt;

use tower_idempotency::{
    Settled,
    listing::{self, Outlook, Stage},
    store::{Inspect, Record, RecordId},
};

use crate::{failure::Failure, quote, records};

const KEEP_STEPS_ADVICE: &str = "Use `settle-step`, `retract-step` or `resume` to let the handler finish";

/// How an operator ends a key without letting its handler finish.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ending {
    /// The key gets a final response.
    Settle,
    /// The record is removed, so the next retry runs as attempt 1.
    Release,
}

/// The work that an [`Ending`] would erase. It displays as a noun phrase for messages.
pub(crate) enum ErasedWork {
    /// Steps or commits that may have taken effect, each described by its name and its stage.
    Steps(Vec<String>),
    /// The step list or a receipt is encrypted or damaged.
    Unreadable,
    /// The work is unknown, because a stored error has replaced the step list, if there was one.
    Hidden,
}

impl Ending {
    /// Returns the work that this ending would erase from a record, if there is any.
    ///
    /// Fails for the release of a record with a receipt, which no flag allows.
    pub(crate) async fn erased_work(
        self,
        store: &dyn Inspect,
        id: &RecordId,
        record: &Record,
    ) -> Result<Option<ErasedWork>, Failure> {
        if listing::has_server_error(record) {
            let may_repeat_steps = self == Self::Release && listing::may_hide_steps(record);
            return Ok(may_repeat_steps.then_some(ErasedWork::Hidden));
        }

        let receipts = records::receipts(store, id, record).await?;
        if self == Self::Release && !receipts.is_empty() {
            return Err(records::cannot_change(id, Settled::HasReceipt));
        }

        let Ok(entries) = listing::entries(id, record, &receipts) else {
            let may_have_work = !listing::has_empty_list(record) || !receipts.is_empty();
            return Ok(may_have_work.then_some(ErasedWork::Unreadable));
        };

        // The application's own tables show a commit, so settling loses nothing unless a recovery would continue it.
        // The outlook matters only if there is a commit, which counts as work.
        let has_work = true;
        let ignores_commits = self == Self::Settle && !Outlook::of(id, record, &receipts, has_work).recovery;

        let mut steps = Vec::new();
        for entry in &entries {
            let stage = match entry.stage {
                Stage::Decided | Stage::NotCommitted | Stage::Unsent | Stage::Retracted => continue,
                Stage::Committed if ignores_commits => continue,
                Stage::InDoubt => "begun",
                Stage::Committed | Stage::Finished | Stage::Settled => "finished",
            };
            steps.push(format!("{} ({stage})", quote::word(&entry.name)));
        }
        if steps.is_empty() { Ok(None) } else { Ok(Some(ErasedWork::Steps(steps))) }
    }

    /// Returns the failure for an ending that would erase `work` without permission.
    ///
    /// `permission` is the flag or the JSON field that the operator would have to add.
    pub(crate) fn rejection(self, work: &ErasedWork, permission: &str) -> Failure {
        let reason = match (self, work) {
            (_, ErasedWork::Hidden) => format!(
                "the request may have had steps or commits, which its stored error does not show, and which a retry \
                 would repeat. Settle the key instead. Only if it had none, or you have undone them, add {permission}"
            ),
            (Self::Settle, _) => format!(
                "settling the key would erase {work}, and the rest of the handler would never run. \
                 {KEEP_STEPS_ADVICE}. Only if you have finished the work manually, add {permission}"
            ),
            (Self::Release, _) => format!(
                "releasing the key would erase {work}, and a retry would repeat them. {KEEP_STEPS_ADVICE}. Only if \
                 they had no side effects, or you have undone those, add {permission}"
            ),
        };
        Failure::rejected(reason)
    }
}

impl fmt::Display for ErasedWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Steps(steps) => write!(f, "the steps {}", steps.join(", ")),
            Self::Unreadable => f.write_str("steps that cannot be read"),
            Self::Hidden => f.write_str("any steps and commits that the request had"),
        }
    }
}
