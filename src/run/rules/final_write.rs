//! Chooses the final write of a run, and the response that its client gets. Uses no clock and no store.
//!
//! A front end describes the response of a handler or a recovery in a [`Report`]. [`judge`] combines that report with
//! the [facts](Known) that the engine has collected.

mod lenient;

use super::mode::Mode;
use crate::response::StoredResponse;

/// What the work says about itself.
#[derive(Debug)]
pub(crate) struct Report {
    /// How it wants its run to end.
    pub(crate) ending: Ending,
    pub(crate) meaning: Meaning,
    /// Whether its writes in the transaction of the run count.
    pub(crate) commits: bool,
    /// Whether its response is still being produced. A commit stores the ending now, and otherwise another report follows.
    pub(crate) is_partial: bool,
}

/// How a claim ends.
#[derive(Debug)]
pub(crate) enum Ending {
    /// The response is stored.
    Complete(StoredResponse),
    /// Nothing was executed, so the key is free.
    Release,
    /// The key may have taken effect, under this claim or an earlier one.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meaning {
    /// The work is done.
    Success,
    /// An error whose outcome the handler has stated itself.
    Verdict,
    /// An error that a client takes for final.
    Refusal,
    /// An error after which a client sends the request again.
    Failure,
    /// There is no response, because the work has panicked, taken too long or broken off.
    Missing,
}

/// What the engine knows about a run, from harmless to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Effects {
    None,
    /// A step has finished, or another run had the record.
    Finished,
    /// A step was dropped half way or is still running, or a nested run has failed.
    StepInDoubt,
    /// A step or the transaction has failed through no fault of the work, so an error of the work is not its answer.
    Failed,
    /// What the work believes about a transaction with a receipt may be false.
    CommitInDoubt,
    /// The work has used a transaction where a rollback would not undo what depends on it.
    Misused,
}

/// What a step that an attempt has not accounted for keeps it from doing, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Debt {
    None,
    /// Nothing, but the step may have taken effect, so a final response is logged.
    Doubtful,
    /// An error without an outcome is not final.
    Errors,
    /// Nor do its writes commit.
    Commits,
    /// No response is final.
    Everything,
}

/// What the engine knows when a run ends.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct Known {
    pub(in crate::run) mode: Mode,
    pub(in crate::run) attempt: u32,
    pub(in crate::run) effects: Effects,
    pub(in crate::run) debt: Debt,
    /// Whether the transaction of the run may have writes that wait for a commit.
    pub(in crate::run) has_writes: bool,
    /// Whether a step or a commit of any attempt may have taken effect.
    pub(in crate::run) is_half_done: bool,
    /// Whether the record may say so until the last write, so a recovery would continue the work without that write.
    pub(in crate::run) looks_half_done: bool,
    /// Whether the record lacks a decision or a refusal of this attempt, so the next one may take another path.
    pub(in crate::run) has_unsaved: bool,
    /// Whether another run may have begun steps, and the store cannot tell.
    pub(in crate::run) is_behind: bool,
    /// Whether an abandoned record would keep a retry from running.
    pub(in crate::run) guards_reruns: bool,
}

/// What the client of a run gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum ClientGets {
    Own,
    /// Its own response if the store confirms the last write, and else a request to retry.
    OwnIfSaved,
    /// A request to retry, because the response looks final and is not stored.
    NotCommitted,
}

impl Report {
    pub(crate) fn new(ending: Ending, meaning: Meaning) -> Self {
        let commits = meaning == Meaning::Success && matches!(ending, Ending::Complete(_));
        Self { ending, meaning, commits, is_partial: false }
    }

    pub(crate) fn interrupted() -> Self {
        Self::new(Ending::Abandon, Meaning::Missing)
    }

    pub(crate) fn nothing_done() -> Self {
        Self::new(Ending::Release, Meaning::Failure)
    }

    /// Returns whether a debt keeps the response from being stored.
    pub(in crate::run) fn is_barred_by(&self, debt: Debt, has_writes: bool) -> bool {
        let is_error = !matches!(self.meaning, Meaning::Success | Meaning::Verdict);
        match debt {
            Debt::None | Debt::Doubtful => false,
            Debt::Errors => is_error,
            Debt::Commits => is_error || self.commits && has_writes,
            Debt::Everything => true,
        }
    }

    /// Returns whether the client will rely on the response, so a commit in doubt has to be resolved first.
    pub(in crate::run) fn needs_certainty(&self) -> bool {
        self.meaning.looks_final() && !matches!(self.ending, Ending::Abandon)
    }
}

impl Meaning {
    pub(in crate::run) fn looks_final(self) -> bool {
        !matches!(self, Self::Failure | Self::Missing)
    }

    /// Returns what the client gets if the response is not stored, although another attempt may contradict it.
    fn unstored(self) -> ClientGets {
        if self.looks_final() { ClientGets::NotCommitted } else { ClientGets::Own }
    }
}

impl Ending {
    /// Replaces the response by the fact that there was one.
    pub(in crate::run) fn reduce(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

/// A final response is stored, and one that leaves the work half done asks for a retry.
pub(in crate::run) fn judge(report: Report, mut known: Known) -> (Ending, ClientGets) {
    if known.is_behind {
        known.debt = known.debt.max(Debt::Commits);
    }
    let meaning = report.meaning;
    let (ending, gets) = match known.mode {
        Mode::Resumable if known.is_half_done || known.effects >= Effects::CommitInDoubt => half_done(report, known),
        Mode::Resumable => untouched(report, known),
        Mode::Plain | Mode::Tracked => lenient::judge(report, known),
    };
    // If the last write is lost, a recovery continues the work, and may do what this response refuses.
    let may_be_contradicted = match known.mode {
        // It comes to the same response if the record has all that this one rests on.
        Mode::Resumable => known.has_unsaved || !known.is_half_done,
        Mode::Plain | Mode::Tracked => meaning != Meaning::Success,
    };
    let needs_write = gets == ClientGets::Own && meaning.looks_final() && known.looks_half_done && may_be_contradicted;
    (ending, if needs_write { ClientGets::OwnIfSaved } else { gets })
}

/// Ends resumable work that may have taken effect. Its key is never freed.
fn half_done(report: Report, known: Known) -> (Ending, ClientGets) {
    let (is_final, meaning) = (is_final(&report, known), report.meaning);
    match report.ending {
        Ending::Complete(response) if is_final => (Ending::Complete(response), ClientGets::Own),
        // The handler itself has said that this success is not the end.
        Ending::Abandon if meaning == Meaning::Success => (Ending::Abandon, ClientGets::Own),
        Ending::Release if meaning == Meaning::Success && known.effects < Effects::CommitInDoubt => {
            (Ending::Abandon, ClientGets::Own)
        }
        _ => (Ending::Abandon, meaning.unstored()),
    }
}

/// Ends resumable work that has had no effect, so there is nothing to bury.
fn untouched(report: Report, known: Known) -> (Ending, ClientGets) {
    let (is_final, meaning) = (is_final(&report, known), report.meaning);
    // Only a decision, a commit or a call that sent nothing has failed.
    let is_own_failure = known.effects == Effects::None && !known.has_writes && !known.is_behind;
    let own = if known.is_behind && meaning != Meaning::Success { meaning.unstored() } else { ClientGets::Own };
    match report.ending {
        Ending::Complete(response) if is_final => (Ending::Complete(response), ClientGets::Own),
        // An error may look like a success.
        Ending::Complete(_) if is_own_failure && meaning == Meaning::Success => (Ending::Release, ClientGets::Own),
        Ending::Complete(response) if is_own_failure => (Ending::Complete(response), ClientGets::Own),
        Ending::Complete(_) => (Ending::Release, meaning.unstored()),
        Ending::Release => (Ending::Release, own),
        // The interruption is not the word of the handler, so it is no reason to block the key.
        Ending::Abandon if known.effects == Effects::Failed || meaning == Meaning::Missing && known.guards_reruns => {
            (Ending::Release, own)
        }
        Ending::Abandon => (Ending::Abandon, own),
    }
}

/// Returns whether nothing keeps a response of resumable work from being stored.
fn is_final(report: &Report, known: Known) -> bool {
    let is_stated = matches!(report.meaning, Meaning::Success | Meaning::Verdict);
    let tolerated = if is_stated { Effects::StepInDoubt } else { Effects::Finished };
    known.effects <= tolerated && !report.is_barred_by(known.debt, known.has_writes)
}

#[cfg(test)]
mod tests;
