//! Decides what happens to a handler's response: whether it is stored for retries, and whether the client sees it.
//!
//! A resumable handler charges a card, and the gateway times out. The handler mistakes that for a decline, and responds
//! with 402. Storing the 402 would be wrong, because the card may be charged, and nothing would ever book that charge.
//! Sending it would be wrong too, because the client would pay again with a new key. So the client gets the retryable
//! 503 `not-committed` instead, and its retry finishes the payment. That shows the two principles behind the rules:
//!
//! 1. A stored response is final, so it must not ignore a side effect.
//! 2. A client must not get a final answer that a later attempt may contradict. That attempt may be a retry, or a
//!    *recovery*, which is a background function that finishes interrupted work.
//!
//! [`choose_conclusion`] compares what the handler asks for (a [`WorkReport`]) with what it has really done (the
//! [`RunFacts`]). It chooses one of three writes for the *record*, which is the key's entry in the store:
//!
//! * *Complete* stores the response.
//! * *Release* deletes the record, so a retry counts as the first request.
//! * *Abandon* keeps the record without a response, so the next attempt can see what has happened.
//!
//! The engine sees only the side effects of *steps* (named calls to other services) and *commits* (named database
//! transactions). A *resumable* handler promises to have no others, and a *plain* handler does not. That gives three
//! cases, each with its own function. These are their usual results:
//!
//! | the handler asks to      | plain                    | resumable, with side effects | resumable, without |
//! | ------------------------ | ------------------------ | ---------------------------- | ------------------ |
//! | complete, and is trusted | complete                 | complete                     | complete           |
//! | complete, but is not     | abandon                  | abandon                      | release            |
//! | release                  | release, if that is safe | abandon                      | release            |
//! | abandon                  | abandon                  | abandon                      | abandon            |
//!
//! [`may_store`] decides whether a response is trusted. To *withhold* a response means to send the 503 in its place.
//!
//! These rules use no clock and no store. `lifecycle::end` sends the write, and `tests` tries each combination of
//! facts.

mod facts;
mod report;

pub(in crate::run) use self::facts::{Effects, EndsWith, ModeFacts, ReleaseLoss, Restriction, RunFacts, StepHistory};
pub(crate) use self::report::{FinalWrite, ResponseKind, WorkReport};
use crate::response::StoredResponse;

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
    // Another attempt may have started a charge that this one knows nothing about. That counts as an unresolved step,
    // so an error is stored only if it is marked as final, and the transaction may not commit.
    if facts.may_have_unseen_steps {
        facts.restriction = facts.restriction.max(Restriction::BlocksCommits);
    }

    let kind = report.response_kind;
    let may_have_effects = facts.history.is_half_done() || facts.effects.is_transaction_unreliable();
    let mut conclusion = match facts.mode {
        ModeFacts::Plain(release_loss) => conclude_plain(report, facts, release_loss),
        ModeFacts::Resumable { .. } if may_have_effects => conclude_resumable_with_effects(report, facts),
        ModeFacts::Resumable { .. } => conclude_resumable_without_effects(report, facts),
    };

    // The write can still fail. If the response would then be unreliable, the client has to wait for the confirmation.
    if conclusion.client_response == ClientResponse::Original && recovery_could_contradict(kind, facts) {
        conclusion.client_response = ClientResponse::OriginalIfSaved;
    }
    conclusion
}

/// Ends a plain handler's run. Any of its code may have had a side effect that the engine cannot see.
///
/// A rerun would repeat that side effect. So this trusts the response wherever it can, and never releases a key unless
/// the handler asks for that.
fn conclude_plain(report: WorkReport, facts: RunFacts, release_loss: ReleaseLoss) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);
    let is_release_safe = match release_loss {
        ReleaseLoss::Nothing => true,
        // A step's outcome is unknown. After a release, a retry could send that step with a different idempotency key,
        // and charge twice. But a retry follows only after a retryable error.
        ReleaseLoss::StepKey => kind != ResponseKind::RetryableError,
        ReleaseLoss::EarlierRuns => false,
    };
    // A recovery or another retry may still finish the work. A final error would wrongly say that it was not done.
    let work_may_continue = facts.history.is_half_done() || facts.may_have_unseen_steps;

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(_) => Conclusion::abandon(withhold_if_final(kind)),
        FinalWrite::Release if is_release_safe && facts.effects == Effects::None => {
            Conclusion::release(withhold_if_steps_unseen(kind, facts))
        }
        // The handler may be wrong about whether its transaction has committed, so even a success is withheld.
        FinalWrite::Release if facts.effects.is_transaction_unreliable() => {
            Conclusion::abandon(withhold_if_final(kind))
        }
        FinalWrite::Release | FinalWrite::Abandon if work_may_continue => {
            Conclusion::abandon(withhold_if_final_error(kind))
        }
        FinalWrite::Release | FinalWrite::Abandon => Conclusion::abandon(ClientResponse::Original),
    }
}

/// Ends the run of a resumable handler that may have had a side effect.
///
/// The key is never released, because that would delete the saved steps, and a retry would repeat them. A doubtful
/// response can safely be discarded, because a retry gets the saved results, and so repeats no side effect.
fn conclude_resumable_with_effects(report: WorkReport, facts: RunFacts) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(_) => Conclusion::abandon(withhold_if_final(kind)),
        // The handler may be wrong about whether its transaction has committed, so even a success is withheld.
        FinalWrite::Release if facts.effects.is_transaction_unreliable() => {
            Conclusion::abandon(withhold_if_final(kind))
        }
        // A retry or a recovery will continue the work, so a final error is withheld. A success is sent, because the
        // handler itself has asked not to store it.
        FinalWrite::Release | FinalWrite::Abandon => Conclusion::abandon(withhold_if_final_error(kind)),
    }
}

/// Ends resumable work that has had no side effect, so that its key can safely be released.
fn conclude_resumable_without_effects(report: WorkReport, facts: RunFacts) -> Conclusion {
    let kind = report.response_kind;
    let may_store = may_store(&report, facts);
    let client_response = withhold_if_steps_unseen(kind, facts);

    // A handler can ask on purpose to abandon its record, which is respected. In the next two cases it has not chosen
    // that, so the key is released: the engine has failed one of its calls, or it has ended without a response, and an
    // abandoned record would block its retries.
    let engine_caused_failure = facts.effects == Effects::Failed;
    let crash_would_block_key = kind == ResponseKind::NoResponse && facts.mode.abandoning_blocks_key();

    match report.final_write {
        FinalWrite::Complete(response) if may_store => Conclusion::complete(response),
        FinalWrite::Complete(response) => conclude_distrusted_response(response, kind, facts),
        FinalWrite::Release => Conclusion::release(client_response),
        FinalWrite::Abandon if engine_caused_failure || crash_would_block_key => Conclusion::release(client_response),
        FinalWrite::Abandon => Conclusion::abandon(client_response),
    }
}

/// Ends the run of a resumable handler that has had no side effect, and whose response [`may_store`] does not trust.
///
/// Typically one of its calls has failed, and it has responded anyway.
fn conclude_distrusted_response(response: StoredResponse, kind: ResponseKind, facts: RunFacts) -> Conclusion {
    // Only the handler's own code has failed, such as a transaction that was rolled back. The handler then knows all
    // that the engine knows, so its error can be stored after all.
    let handler_knows_outcome =
        facts.effects == Effects::None && !facts.has_pending_writes && !facts.may_have_unseen_steps;
    if handler_knows_outcome && kind != ResponseKind::Success {
        return Conclusion::complete(response);
    }

    // A call has ended after the handler chose its response. For example, the handler returns a streaming 200, and the
    // task that produces the stream then fails to commit the charge for it. The handler cannot have seen that failure.
    // A client that got the 200 would never retry, so the charge would be lost.
    if facts.mode.has_late_call() {
        return Conclusion::release(ClientResponse::NotCommitted);
    }

    if handler_knows_outcome {
        // The handler has seen the failure and still reports a success, so its client gets that response. But it may be
        // an error with a success status, so it is not stored for retries.
        Conclusion::release(ClientResponse::Original)
    } else {
        Conclusion::release(withhold_if_final(kind))
    }
}

/// Returns whether the response can be trusted as the final result of the work.
///
/// The more deliberate a response is, the more trouble it may follow:
///
/// | the run's [`Effects`]      | plain success | resumable success, or explicit error | any other error |
/// | -------------------------- | ------------- | ------------------------------------ | --------------- |
/// | `None`, `Finished`         | trusted       | trusted                              | trusted         |
/// | `StepInDoubt`              | trusted       | trusted                              | no              |
/// | `Failed`                   | trusted       | no                                   | no              |
/// | `CommitInDoubt`, `Misused` | no            | no                                   | no              |
///
/// In addition, no step's [`Restriction`] may forbid the response.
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
    facts.effects.is_no_worse_than(worst_tolerated) && !report.is_blocked_by_step(facts)
}

impl WorkReport {
    /// Returns whether the response must not be stored because of a step whose outcome the handler has not dealt with.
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
        // The record shows a step, so a recovery may finish the work. That would contradict an error, but not a
        // success.
        (_, ModeFacts::Plain(_)) => kind != ResponseKind::Success,
        // The recovery arrives at the same response, because the record has everything that the response rests on.
        (StepHistory::HalfDone, ModeFacts::Resumable { .. }) => false,
        // The record lacks something that the response rests on, so a recovery may take another path.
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
