//! Chooses the final write of a run, and the response that its client gets. Uses no clock and no store.
//!
//! A front end describes the response of a handler or a recovery in a [`WorkReport`]. [`judge`] combines that report with
//! the [facts](RunFacts) that the engine has collected.

mod lenient;

use super::mode::Mode;
use crate::response::StoredResponse;

/// What a front end reports about the response of the work.
#[derive(Debug)]
pub(crate) struct WorkReport {
    /// The write that the work asks for. [`judge`] may choose another.
    pub(crate) final_write: FinalWrite,
    pub(crate) response_kind: ResponseKind,
    /// Whether its writes in the transaction of the run count.
    pub(crate) commits: bool,
    /// Whether its response is still being produced. A commit stores the response now, and otherwise another report follows.
    pub(crate) is_partial: bool,
}

/// The write with which a claim ends.
#[derive(Debug)]
pub(crate) enum FinalWrite {
    /// The response is stored.
    Complete(StoredResponse),
    /// Nothing was executed, so the key is free.
    Release,
    /// The key may have taken effect, under this claim or an earlier one.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// The work is done.
    Success,
    /// An error whose outcome the handler has stated itself.
    StatedError,
    /// An error that a client takes for final.
    FinalError,
    /// An error after which a client sends the request again.
    RetryableError,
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

/// What an unresolved step keeps an attempt from doing, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Restriction {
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
pub(in crate::run) struct RunFacts {
    pub(in crate::run) mode: Mode,
    pub(in crate::run) attempt: u32,
    pub(in crate::run) effects: Effects,
    pub(in crate::run) restriction: Restriction,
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

impl WorkReport {
    pub(crate) fn new(final_write: FinalWrite, response_kind: ResponseKind) -> Self {
        let commits = response_kind == ResponseKind::Success && matches!(final_write, FinalWrite::Complete(_));
        Self { final_write, response_kind, commits, is_partial: false }
    }

    pub(crate) fn interrupted() -> Self {
        Self::new(FinalWrite::Abandon, ResponseKind::Missing)
    }

    pub(crate) fn nothing_done() -> Self {
        Self::new(FinalWrite::Release, ResponseKind::RetryableError)
    }

    /// Returns whether an unresolved step keeps the response from being stored.
    pub(in crate::run) fn is_barred_by(&self, restriction: Restriction, has_writes: bool) -> bool {
        let is_error = !matches!(self.response_kind, ResponseKind::Success | ResponseKind::StatedError);
        match restriction {
            Restriction::None | Restriction::Doubtful => false,
            Restriction::Errors => is_error,
            Restriction::Commits => is_error || self.commits && has_writes,
            Restriction::Everything => true,
        }
    }

    /// Returns whether the client will rely on the response, so a commit in doubt has to be resolved first.
    pub(in crate::run) fn needs_certainty(&self) -> bool {
        self.response_kind.looks_final() && !matches!(self.final_write, FinalWrite::Abandon)
    }
}

impl ResponseKind {
    pub(in crate::run) fn looks_final(self) -> bool {
        !matches!(self, Self::RetryableError | Self::Missing)
    }

    /// Returns what the client gets if the response is not stored, although another attempt may contradict it.
    fn unstored(self) -> ClientGets {
        if self.looks_final() { ClientGets::NotCommitted } else { ClientGets::Own }
    }
}

impl FinalWrite {
    /// Replaces the response by the fact that there was one.
    pub(in crate::run) fn reduce(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

/// A final response is stored, and one that leaves the work half done asks for a retry.
pub(in crate::run) fn judge(report: WorkReport, mut facts: RunFacts) -> (FinalWrite, ClientGets) {
    if facts.is_behind {
        facts.restriction = facts.restriction.max(Restriction::Commits);
    }
    let response_kind = report.response_kind;
    let (final_write, gets) = match facts.mode {
        Mode::Resumable if facts.is_half_done || facts.effects >= Effects::CommitInDoubt => half_done(report, facts),
        Mode::Resumable => untouched(report, facts),
        Mode::Plain | Mode::Tracked => lenient::judge(report, facts),
    };
    // If the last write is lost, a recovery continues the work, and may do what this response refuses.
    let may_be_contradicted = match facts.mode {
        // It comes to the same response if the record has all that this one rests on.
        Mode::Resumable => facts.has_unsaved || !facts.is_half_done,
        Mode::Plain | Mode::Tracked => response_kind != ResponseKind::Success,
    };
    let needs_write =
        gets == ClientGets::Own && response_kind.looks_final() && facts.looks_half_done && may_be_contradicted;
    (final_write, if needs_write { ClientGets::OwnIfSaved } else { gets })
}

/// Ends resumable work that may have taken effect. Its key is never freed.
fn half_done(report: WorkReport, facts: RunFacts) -> (FinalWrite, ClientGets) {
    let (is_final, response_kind) = (is_final(&report, facts), report.response_kind);
    match report.final_write {
        FinalWrite::Complete(response) if is_final => (FinalWrite::Complete(response), ClientGets::Own),
        // The handler itself has said that this success is not the end.
        FinalWrite::Abandon if response_kind == ResponseKind::Success => (FinalWrite::Abandon, ClientGets::Own),
        FinalWrite::Release if response_kind == ResponseKind::Success && facts.effects < Effects::CommitInDoubt => {
            (FinalWrite::Abandon, ClientGets::Own)
        }
        _ => (FinalWrite::Abandon, response_kind.unstored()),
    }
}

/// Ends resumable work that has had no effect, so there is nothing to bury.
fn untouched(report: WorkReport, facts: RunFacts) -> (FinalWrite, ClientGets) {
    let (is_final, response_kind) = (is_final(&report, facts), report.response_kind);
    // Only a decision, a commit or a call that sent nothing has failed.
    let is_own_failure = facts.effects == Effects::None && !facts.has_writes && !facts.is_behind;
    let own = if facts.is_behind && response_kind != ResponseKind::Success {
        response_kind.unstored()
    } else {
        ClientGets::Own
    };
    match report.final_write {
        FinalWrite::Complete(response) if is_final => (FinalWrite::Complete(response), ClientGets::Own),
        // An error may look like a success.
        FinalWrite::Complete(_) if is_own_failure && response_kind == ResponseKind::Success => {
            (FinalWrite::Release, ClientGets::Own)
        }
        FinalWrite::Complete(response) if is_own_failure => (FinalWrite::Complete(response), ClientGets::Own),
        FinalWrite::Complete(_) => (FinalWrite::Release, response_kind.unstored()),
        FinalWrite::Release => (FinalWrite::Release, own),
        // The interruption is not the word of the handler, so it is no reason to block the key.
        FinalWrite::Abandon
            if facts.effects == Effects::Failed || response_kind == ResponseKind::Missing && facts.guards_reruns =>
        {
            (FinalWrite::Release, own)
        }
        FinalWrite::Abandon => (FinalWrite::Abandon, own),
    }
}

/// Returns whether nothing keeps a response of resumable work from being stored.
fn is_final(report: &WorkReport, facts: RunFacts) -> bool {
    let is_stated = matches!(report.response_kind, ResponseKind::Success | ResponseKind::StatedError);
    let tolerated = if is_stated { Effects::StepInDoubt } else { Effects::Finished };
    facts.effects <= tolerated && !report.is_barred_by(facts.restriction, facts.has_writes)
}

#[cfg(test)]
mod tests;
