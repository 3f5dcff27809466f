//! Chooses a run's final write, and the response that its client gets.
//!
//! A front end describes the response of a handler or a recovery in a [`WorkReport`]. [`judge`] combines that report
//! with the [facts](RunFacts) that the engine has collected. This module uses no clock and no store.

mod plain;

use super::mode::Mode;
use crate::response::StoredResponse;

/// What a front end reports about the response of the work.
#[derive(Debug)]
pub(crate) struct WorkReport {
    /// The write that the work asks for. [`judge`] may choose another.
    pub(crate) final_write: FinalWrite,
    pub(crate) response_kind: ResponseKind,
    /// Whether the work's writes in the run's transaction should commit.
    pub(crate) commits: bool,
    /// Whether the response is still being produced. A commit stores the response now. Otherwise another report
    /// follows.
    pub(crate) is_partial: bool,
}

/// The write with which a claim ends.
#[derive(Debug, Clone)]
pub(crate) enum FinalWrite {
    /// The response is stored.
    Complete(StoredResponse),
    /// Nothing was executed, so the key is released.
    Release,
    /// The work may have had a side effect, under this claim or an earlier one.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// The work is done.
    Success,
    /// An error whose outcome the handler has stated itself.
    StatedError,
    /// A non-retryable error.
    FinalError,
    /// A retryable error.
    RetryableError,
    /// There is no response, because the work has panicked, taken too long or broken off.
    Missing,
}

/// What the engine knows about a run's side effects, from harmless to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Effects {
    None,
    /// A step has finished, or another run had the record.
    Finished,
    /// A step was cancelled or is still running, or a nested run has failed.
    StepInDoubt,
    /// The engine or the store made a step or the transaction fail, so an error from the work is not a business error.
    Failed,
    /// What the work believes about a transaction with a receipt may be false.
    CommitInDoubt,
    /// The work has used a transaction where a rollback would not undo what depends on it.
    Misused,
}

/// The restriction that an unresolved step puts on an attempt, from weakest to strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Restriction {
    None,
    /// No restriction, but the step may have had a side effect, so storing a response logs a warning.
    Doubtful,
    /// An error without an explicit `Outcome` is not stored.
    Errors,
    /// In addition, the attempt's writes do not commit.
    Commits,
    /// No response is stored.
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
    pub(in crate::run) history: StepHistory,
    /// Whether another run may have begun steps, and the store cannot tell.
    pub(in crate::run) may_miss_steps: bool,
    /// Whether an abandoned record would keep a retry from running.
    pub(in crate::run) needs_settling: bool,
}

/// What the steps and commits of all attempts amount to, and how much of that the record shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum StepHistory {
    /// No step or commit can have had a side effect, and the record shows none.
    Empty,
    /// No call was sent, but the record may have the intent of one. Until the final write, the recovery scan would take
    /// the work for partially completed.
    IntentOnly,
    /// A step or a commit may have had a side effect.
    HalfDone,
    /// A step or a commit may have had a side effect, and the record lacks a decision or a business error of this
    /// attempt. The next attempt may therefore take another path.
    HalfDoneWithUnsavedChoice,
    /// Resumable work has not read the steps of its earlier attempts, so it has to assume that they had side effects.
    Unread,
}

impl StepHistory {
    /// Returns whether the work has to be treated as partially completed.
    pub(in crate::run) fn is_half_done(self) -> bool {
        match self {
            Self::Empty | Self::IntentOnly => false,
            Self::HalfDone | Self::HalfDoneWithUnsavedChoice | Self::Unread => true,
        }
    }
}

/// What the client of a run gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum ClientGets {
    Own,
    /// The work's own response if the store confirms the final write, and otherwise 503 `not-committed`.
    OwnIfSaved,
    /// 503 `not-committed`, because the work's response is non-retryable but is not stored.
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
    /// Drops the response's content, and keeps only its status as a record that is not replayable.
    pub(in crate::run) fn reduce(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

/// Chooses the final write and the client's response. A conclusive response is stored. If the work stays partially
/// completed, the client gets a retryable response.
pub(in crate::run) fn judge(report: WorkReport, mut facts: RunFacts) -> (FinalWrite, ClientGets) {
    if facts.may_miss_steps {
        facts.restriction = facts.restriction.max(Restriction::Commits);
    }
    let response_kind = report.response_kind;
    let (final_write, gets) = match facts.mode {
        Mode::Resumable if facts.history.is_half_done() || facts.effects >= Effects::CommitInDoubt => {
            half_done(report, facts)
        }
        Mode::Resumable => untouched(report, facts),
        Mode::Plain => plain::judge(report, facts),
    };
    // If the final write is lost, a recovery resumes the work, and may do what this response has declined to do.
    let may_be_contradicted = match facts.mode {
        // The recovery produces the same response if the record has everything that this response depends on.
        Mode::Resumable => facts.history != StepHistory::HalfDone,
        Mode::Plain => response_kind != ResponseKind::Success,
    };
    let needs_write = gets == ClientGets::Own
        && response_kind.looks_final()
        && !matches!(facts.history, StepHistory::Empty | StepHistory::Unread)
        && may_be_contradicted;
    (final_write, if needs_write { ClientGets::OwnIfSaved } else { gets })
}

/// Ends resumable work that may have had a side effect. Its key is never released.
fn half_done(report: WorkReport, facts: RunFacts) -> (FinalWrite, ClientGets) {
    let is_final = is_final(&report, facts);
    let response_kind = report.response_kind;
    match report.final_write {
        FinalWrite::Complete(response) if is_final => (FinalWrite::Complete(response), ClientGets::Own),
        // The handler itself has declared that the work is unfinished despite this success.
        FinalWrite::Abandon if response_kind == ResponseKind::Success => (FinalWrite::Abandon, ClientGets::Own),
        FinalWrite::Release if response_kind == ResponseKind::Success && facts.effects < Effects::CommitInDoubt => {
            (FinalWrite::Abandon, ClientGets::Own)
        }
        _ => (FinalWrite::Abandon, response_kind.unstored()),
    }
}

/// Ends resumable work that has had no side effect, so no response can ignore one.
fn untouched(report: WorkReport, facts: RunFacts) -> (FinalWrite, ClientGets) {
    let is_final = is_final(&report, facts);
    let response_kind = report.response_kind;
    // Only a decision, a commit or a call that sent nothing has failed.
    let is_own_failure = facts.effects == Effects::None && !facts.has_writes && !facts.may_miss_steps;
    let own = if facts.may_miss_steps && response_kind != ResponseKind::Success {
        response_kind.unstored()
    } else {
        ClientGets::Own
    };
    match report.final_write {
        FinalWrite::Complete(response) if is_final => (FinalWrite::Complete(response), ClientGets::Own),
        // A call has failed, so the success may really be an error. Release the key instead of storing it.
        FinalWrite::Complete(_) if is_own_failure && response_kind == ResponseKind::Success => {
            (FinalWrite::Release, ClientGets::Own)
        }
        FinalWrite::Complete(response) if is_own_failure => (FinalWrite::Complete(response), ClientGets::Own),
        FinalWrite::Complete(_) => (FinalWrite::Release, response_kind.unstored()),
        FinalWrite::Release => (FinalWrite::Release, own),
        // The handler did not request `Outcome::Interrupted`, so there is no reason to block the key.
        FinalWrite::Abandon
            if facts.effects == Effects::Failed || response_kind == ResponseKind::Missing && facts.needs_settling =>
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
