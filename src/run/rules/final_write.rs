//! Decides how a run ends: which [final write](../../../ARCHITECTURE.md#the-map) it sends, and what its client gets.
//!
//! A response takes three steps from the handler to the client:
//!
//! 1. The front end asks for a [`FinalWrite`] in a [`WorkReport`]. For HTTP, `layer::response::classify` derives it
//!    from the response's `Outcome`: `Done` asks to complete the record, `NothingDone` to release it, and `Interrupted`
//!    to abandon it.
//! 2. [`choose_conclusion`] checks that request against the [`RunFacts`], which say what the work has really done. It
//!    may choose another write, and may replace the response.
//! 3. `lifecycle::end` sends the write, and returns it to the front end, which then responds.
//!
//! | a resumable handler responds with | after                      | it asks to | the write | the client gets     |
//! | --------------------------------- | -------------------------- | ---------- | --------- | ------------------- |
//! | 503                               | no step                    | release    | release   | that 503            |
//! | 503                               | a charge                   | abandon    | abandon   | that 503            |
//! | 402                               | a charge that was declined | complete   | complete  | that 402            |
//! | 402                               | a charge that timed out    | complete   | abandon   | 503 `not-committed` |
//!
//! The last row shows the two principles behind the rules. A stored response is final, so it must not ignore a side
//! effect, or nothing would ever book that charge. And a client must not get a final answer that a later attempt may
//! contradict, or it would pay again with a new key while a recovery finishes the first payment.
//!
//! The rules are pure: they use no clock and no store.

use crate::response::StoredResponse;

/// How a front end asks for a run to end, based on the work's response.
#[derive(Debug)]
pub(crate) struct WorkReport {
    /// The write that the work asks for. [`choose_conclusion`] may choose another one.
    pub(crate) final_write: FinalWrite,
    pub(crate) response_kind: ResponseKind,
    /// Whether the work's writes in the run's transaction should commit.
    pub(crate) commits_transaction: bool,
    /// Whether the response's body is still being produced. If a transaction commits now, it completes the record.
    /// Otherwise the run continues, and a second report follows at the end of the stream.
    pub(crate) is_streaming: bool,
}

/// The write that ends a run.
#[derive(Debug, Clone)]
pub(crate) enum FinalWrite {
    /// Stores the response, which all retries then get.
    Complete(StoredResponse),
    /// Deletes the record because nothing has happened, so a retry runs as attempt 1.
    Release,
    /// Keeps the record without a response, because this attempt or an earlier one may have had a side effect.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// The work is done.
    Success,
    /// The work has failed for good, and has said so itself, as a handler does with `Outcome::Done`.
    ///
    /// Any response of a `recover` function or of an `OnAbandoned::ask` callback has this kind, even a success.
    ExplicitError,
    /// The work has failed for good, judging by the status alone.
    NonRetryableError,
    /// The work has failed, and the client should retry with the same key.
    RetryableError,
    /// There is no response, because the work has panicked, timed out or broken off.
    NoResponse,
}

/// What the engine knows about a run when its work has ended. `lifecycle::conclusion` collects these facts.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct RunFacts {
    pub(in crate::run) mode: ModeFacts,
    pub(in crate::run) effects: Effects,
    /// The strongest restriction among the unresolved steps.
    pub(in crate::run) restriction: Restriction,
    pub(in crate::run) history: StepHistory,
    /// Whether the run's transaction may have uncommitted writes.
    pub(in crate::run) has_pending_writes: bool,
    /// Whether another run may have started steps that this run was unable to read.
    pub(in crate::run) may_have_unseen_steps: bool,
}

/// A run's mode, with the facts that matter only in that mode.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) enum ModeFacts {
    /// Any code may have had a side effect.
    Plain(ReleaseLoss),
    /// Only steps and commits can have had a side effect.
    Resumable {
        /// Whether an abandoned record would block retries until an operator or a callback decides.
        abandoning_blocks_key: bool,
        /// Whether a task of the handler has ended a call after the handler had chosen its response.
        has_late_call: bool,
    },
}

/// What the next run would lose if a plain run released its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum ReleaseLoss {
    Nothing,
    /// The key that an unresolved step has sent to its service. That key derives from a keyed fingerprint, which the
    /// retry would compute anew, perhaps after a rotation of the encryption keys.
    StepKey,
    /// The only trace of the interrupted runs before this one.
    EarlierRuns,
}

/// What the engine knows about a run's side effects.
///
/// The variants are ordered from harmless to worst, and a run has the worst one that applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Effects {
    /// The engine knows of no side effect.
    None,
    /// A step has finished, or another run has owned the record.
    Finished,
    /// A step was cancelled or is still running, or a nested run has failed.
    StepInDoubt,
    /// The engine or the store has made a step or the transaction fail. An error from the work may only reflect that
    /// failure, so it does not count as a business error.
    Failed,
    /// A commit may have succeeded without the work knowing it.
    CommitInDoubt,
    /// The work has used a transaction where a rollback would not undo what depends on it.
    Misused,
}

/// Whether an attempt ends with an error, on which an unresolved step may put a stronger [`Restriction`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum EndsWith {
    Success,
    Error,
}

/// What an unresolved step forbids the current attempt to do.
///
/// The variants are ordered from weakest to strongest, and each includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::run) enum Restriction {
    /// Any response may be stored.
    None,
    /// Storing a response logs a warning, because the step may have had a side effect.
    WarnOnly,
    /// An error is stored only if it is an [explicit error](ResponseKind::ExplicitError).
    BlocksErrors,
    /// The writes in the attempt's transaction do not commit.
    BlocksCommits,
    /// No response is stored.
    BlocksAll,
}

/// What the steps and commits of all attempts amount to, and how much of that the record shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum StepHistory {
    /// No step can have had a side effect, no commit is known to have succeeded, and the record shows neither.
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

/// How a run ends.
#[derive(Debug)]
pub(in crate::run) struct Conclusion {
    pub(in crate::run) final_write: FinalWrite,
    pub(in crate::run) client_response: ClientResponse,
}

/// Which response the client of a run gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) enum ClientResponse {
    /// The work's response.
    Original,
    /// The work's response if the store confirms the final write, and otherwise 503 `not-committed`.
    OriginalIfSaved,
    /// 503 `not-committed`, because the work's response looks final but is not stored.
    NotCommitted,
}

/// Chooses the final write of a run, and the response for its client.
pub(in crate::run) fn choose_conclusion(report: WorkReport, mut facts: RunFacts) -> Conclusion {
    // A step that this run has not seen is an unresolved step.
    if facts.may_have_unseen_steps {
        facts.restriction = facts.restriction.max(Restriction::BlocksCommits);
    }

    let kind = report.response_kind;
    let may_have_effects = facts.history.is_half_done() || facts.effects >= Effects::CommitInDoubt;
    let mut conclusion = match facts.mode {
        ModeFacts::Plain(release_loss) => conclude_plain(report, facts, release_loss),
        ModeFacts::Resumable { .. } if may_have_effects => conclude_resumable_with_effects(report, facts),
        ModeFacts::Resumable { .. } => conclude_resumable_without_effects(report, facts),
    };

    if conclusion.client_response == ClientResponse::Original && recovery_could_contradict(kind, facts) {
        conclusion.client_response = ClientResponse::OriginalIfSaved;
    }
    conclusion
}

/// Ends a run in plain mode, where any code may have had a side effect that the engine cannot see.
///
/// A rerun would repeat that side effect. So this trusts the response wherever it can, and never releases a key unless
/// the work asks for that.
fn conclude_plain(report: WorkReport, facts: RunFacts, release_loss: ReleaseLoss) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);
    let is_release_safe = match release_loss {
        ReleaseLoss::Nothing => true,
        // Only after a retryable error does a retry follow, which would call the step again under another key.
        ReleaseLoss::StepKey => kind != ResponseKind::RetryableError,
        ReleaseLoss::EarlierRuns => false,
    };
    // A recovery or another retry may still do what an error says was not done.
    let work_may_continue = facts.history.is_half_done() || facts.may_have_unseen_steps;

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(_) => Conclusion::abandon(withhold_if_final(kind)),
        FinalWrite::Release if is_release_safe && facts.effects == Effects::None => {
            Conclusion::release(withhold_if_steps_unseen(kind, facts))
        }
        // The work may be wrong about its own transaction, so not even a success is reliable.
        FinalWrite::Release if facts.effects >= Effects::CommitInDoubt => Conclusion::abandon(withhold_if_final(kind)),
        FinalWrite::Release | FinalWrite::Abandon if work_may_continue => {
            Conclusion::abandon(withhold_if_final_error(kind))
        }
        FinalWrite::Release | FinalWrite::Abandon => Conclusion::abandon(ClientResponse::Original),
    }
}

/// Ends resumable work that may have had a side effect.
///
/// The key is never released, because that would delete the steps. A doubtful response can safely be discarded, because
/// a retry repeats no side effect.
fn conclude_resumable_with_effects(report: WorkReport, facts: RunFacts) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(_) => Conclusion::abandon(withhold_if_final(kind)),
        // The work may be wrong about its own transaction, so not even a success is reliable.
        FinalWrite::Release if facts.effects >= Effects::CommitInDoubt => Conclusion::abandon(withhold_if_final(kind)),
        // A success is sent, because the handler itself has declared that the work is unfinished.
        FinalWrite::Release | FinalWrite::Abandon => Conclusion::abandon(withhold_if_final_error(kind)),
    }
}

/// Ends resumable work that has had no side effect, so that its key can safely be released.
fn conclude_resumable_without_effects(report: WorkReport, facts: RunFacts) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);
    let client_response = withhold_if_steps_unseen(kind, facts);

    // In these two cases the handler has not asked for `Outcome::Interrupted`, so there is no reason to block the key.
    let engine_caused_failure = facts.effects == Effects::Failed;
    let crash_would_block_key = kind == ResponseKind::NoResponse && facts.mode.abandoning_blocks_key();

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(response) => conclude_after_failed_call(response, kind, facts),
        FinalWrite::Release => Conclusion::release(client_response),
        FinalWrite::Abandon if engine_caused_failure || crash_would_block_key => Conclusion::release(client_response),
        FinalWrite::Abandon => Conclusion::abandon(client_response),
    }
}

/// Ends resumable work without side effects, whose response [`may_store`] has turned down.
fn conclude_after_failed_call(response: StoredResponse, kind: ResponseKind, facts: RunFacts) -> Conclusion {
    // The work knows all there is to know if only its own code has failed: a decision, a commit, or a step that has
    // sent nothing.
    let is_own_failure = facts.effects == Effects::None && !facts.has_pending_writes && !facts.may_have_unseen_steps;
    if is_own_failure && kind != ResponseKind::Success {
        return Conclusion::complete(response);
    }

    // The handler cannot have seen a late call fail, such as the bill of a stream. After the handler's success, the
    // client would never retry that call.
    if facts.mode.has_late_call() {
        return Conclusion::release(ClientResponse::NotCommitted);
    }

    if is_own_failure {
        // The handler has seen the failure, so its success is sent. But that success may be an error in disguise, so
        // retries do not get it.
        Conclusion::release(ClientResponse::Original)
    } else {
        Conclusion::release(withhold_if_final(kind))
    }
}

/// Returns whether the response can be trusted as the final result of the work.
fn may_store(report: &WorkReport, facts: RunFacts) -> bool {
    let worst_tolerated = match (report.response_kind, facts.mode) {
        // A plain handler that ignores a failed step and reports a success has done its work. Discarding its response
        // would run that work twice.
        (ResponseKind::Success, ModeFacts::Plain(_)) => Effects::Failed,
        (ResponseKind::Success | ResponseKind::ExplicitError, _) => Effects::StepInDoubt,
        (ResponseKind::NonRetryableError | ResponseKind::RetryableError | ResponseKind::NoResponse, _) => {
            Effects::Finished
        }
    };
    facts.effects <= worst_tolerated && !report.is_blocked_by_step(facts)
}

/// Returns whether losing the final write could make a recovery contradict the response.
///
/// For example, a client is told "sold out" while the store is down. If the process then dies, a recovery finds the
/// record partially completed, and may book the order after all.
fn recovery_could_contradict(kind: ResponseKind, facts: RunFacts) -> bool {
    if !kind.looks_final() {
        return false;
    }
    match (facts.history, facts.mode) {
        // As far as this run knows, the record shows nothing that would start a recovery.
        (StepHistory::Empty | StepHistory::Unread, _) => false,
        (_, ModeFacts::Plain(_)) => kind != ResponseKind::Success,
        // The recovery arrives at the same response, because the record has everything that the response rests on.
        (StepHistory::HalfDone, ModeFacts::Resumable { .. }) => false,
        (StepHistory::IntentOnly | StepHistory::HalfDoneWithUnsavedChoice, ModeFacts::Resumable { .. }) => true,
    }
}

/// Replaces any response after which the client would stop retrying.
fn withhold_if_final(kind: ResponseKind) -> ClientResponse {
    if kind.looks_final() { ClientResponse::NotCommitted } else { ClientResponse::Original }
}

/// Replaces an error after which the client would stop retrying, but lets a success through.
fn withhold_if_final_error(kind: ResponseKind) -> ClientResponse {
    if kind == ResponseKind::Success { ClientResponse::Original } else { withhold_if_final(kind) }
}

/// Chooses the response of a run that knows of no side effect.
///
/// A final error says that nothing was done, which is only certain if no other run can have started a step.
fn withhold_if_steps_unseen(kind: ResponseKind, facts: RunFacts) -> ClientResponse {
    if facts.may_have_unseen_steps { withhold_if_final_error(kind) } else { ClientResponse::Original }
}

impl WorkReport {
    /// Creates the report for a response that is not streaming. Only a stored success commits the transaction.
    pub(crate) fn new(final_write: FinalWrite, response_kind: ResponseKind) -> Self {
        let commits_transaction = response_kind == ResponseKind::Success && final_write.stores_response();
        Self { final_write, response_kind, commits_transaction, is_streaming: false }
    }

    /// Creates the report for work that has no response, and may have had side effects.
    pub(crate) fn interrupted() -> Self {
        Self::new(FinalWrite::Abandon, ResponseKind::NoResponse)
    }

    /// Creates the report for work that has done nothing, and whose client should retry.
    pub(crate) fn nothing_done() -> Self {
        Self::new(FinalWrite::Release, ResponseKind::RetryableError)
    }

    /// Returns whether the work asks to close its key with a response that the client will rely on.
    pub(in crate::run) fn is_conclusive(&self) -> bool {
        self.response_kind.looks_final() && !matches!(self.final_write, FinalWrite::Abandon)
    }

    /// Returns whether the work asks to store a response with an error status.
    pub(in crate::run) fn stores_error(&self) -> bool {
        matches!(&self.final_write, FinalWrite::Complete(response) if response.status().as_u16() >= 400)
    }

    /// Returns whether an unresolved step keeps the response from being stored.
    pub(in crate::run) fn is_blocked_by_step(&self, facts: RunFacts) -> bool {
        let is_implicit_error = !self.response_kind.is_deliberate();
        let would_commit_writes = self.commits_transaction && facts.has_pending_writes;
        match facts.restriction {
            Restriction::None | Restriction::WarnOnly => false,
            Restriction::BlocksErrors => is_implicit_error,
            Restriction::BlocksCommits => is_implicit_error || would_commit_writes,
            Restriction::BlocksAll => true,
        }
    }
}

impl FinalWrite {
    pub(crate) fn stores_response(&self) -> bool {
        matches!(self, Self::Complete(_))
    }

    /// Drops the response's headers and body. The record still prevents a second run, but retries get `not-replayable`.
    pub(in crate::run) fn keep_status_only(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

impl ResponseKind {
    /// Returns whether the client will stop retrying after this response.
    pub(in crate::run) fn looks_final(self) -> bool {
        match self {
            Self::Success | Self::ExplicitError | Self::NonRetryableError => true,
            Self::RetryableError | Self::NoResponse => false,
        }
    }

    /// Returns whether the handler clearly meant this response to be the result of its work. Any other error may have
    /// been propagated with `?` from the middle of the work.
    pub(crate) fn is_deliberate(self) -> bool {
        matches!(self, Self::Success | Self::ExplicitError)
    }
}

impl ModeFacts {
    fn abandoning_blocks_key(self) -> bool {
        matches!(self, Self::Resumable { abandoning_blocks_key: true, .. })
    }

    pub(in crate::run) fn has_late_call(self) -> bool {
        matches!(self, Self::Resumable { has_late_call: true, .. })
    }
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

impl Conclusion {
    fn complete(response: StoredResponse) -> Self {
        Self { final_write: FinalWrite::Complete(response), client_response: ClientResponse::Original }
    }

    fn release(client_response: ClientResponse) -> Self {
        Self { final_write: FinalWrite::Release, client_response }
    }

    fn abandon(client_response: ClientResponse) -> Self {
        Self { final_write: FinalWrite::Abandon, client_response }
    }
}

#[cfg(test)]
mod tests;
