//! Chooses the final write of a run that is not resumable.
//!
//! Any of the run's code may have had a side effect, so the response decides.

use super::{ClientGets, Effects, FinalWrite, ResponseKind, RunFacts, WorkReport};

pub(super) fn judge(report: WorkReport, facts: RunFacts) -> (FinalWrite, ClientGets) {
    let RunFacts { attempt, effects, restriction, has_writes, history, may_miss_steps, .. } = facts;
    let tolerated = match report.response_kind {
        // A handler that overlooks a failure and reports a success has done its work. Discarding that response would
        // run the work twice.
        ResponseKind::Success => Effects::Failed,
        ResponseKind::StatedError => Effects::StepInDoubt,
        ResponseKind::FinalError | ResponseKind::RetryableError | ResponseKind::Missing => Effects::Finished,
    };
    let is_final = effects <= tolerated && !report.is_barred_by(restriction, has_writes);
    // A recovery or another retry may still do what this response has declined to do.
    let is_open = (history.is_half_done() || may_miss_steps) && report.response_kind != ResponseKind::Success;
    let unstored = report.response_kind.unstored();
    match report.final_write {
        FinalWrite::Complete(response) if is_final => (FinalWrite::Complete(response), ClientGets::Own),
        FinalWrite::Complete(_) => (FinalWrite::Abandon, unstored),
        FinalWrite::Release if effects == Effects::None && attempt == 1 => {
            (FinalWrite::Release, if is_open && may_miss_steps { unstored } else { ClientGets::Own })
        }
        FinalWrite::Release if effects >= Effects::CommitInDoubt => (FinalWrite::Abandon, unstored),
        FinalWrite::Release | FinalWrite::Abandon if is_open => (FinalWrite::Abandon, unstored),
        // This run may have done nothing, but the next one has to learn of the earlier ones.
        FinalWrite::Release | FinalWrite::Abandon => (FinalWrite::Abandon, ClientGets::Own),
    }
}
