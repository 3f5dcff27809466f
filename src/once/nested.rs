//! Keeps the result of a nested `Once` call for as long as the work around it may need that result.
//!
//! Outer work can stay unfinished for longer than the [retention](../../ARCHITECTURE.md#glossary) of a nested key. If
//! that key simply expired, the next attempt of the outer work would run it again. So a [`CopyKeeper`] stores a copy of
//! each nested result. `job` calls [`restore_from_copy`] before the nested work starts, and [`end_nested`] to end its
//! run.

use crate::{
    reject::Rejection,
    response::StoredResponse,
    run::{CopyKeeper, FinalWrite, Nested, Reply, ResponseKind, Run, RunStatus, WorkReport},
};

/// How a nested job continues after [`restore_from_copy`].
pub(super) enum AfterRestore {
    /// The work has to run.
    RunWork,
    /// The run has ended, and the caller gets this reply instead: the restored result, or a rejection if it is unknown
    /// whether the work has already run.
    Reply(Reply),
}

/// Completes the newly claimed record of a nested key from its copy, if an earlier attempt has left one.
pub(super) async fn restore_from_copy(run: &mut Run, keeper: &CopyKeeper, nested: Option<&Nested>) -> AfterRestore {
    let copy = match run.is_blank().await {
        Ok(true) => keeper.find().await,
        // The record has steps, so the work can resume from them.
        Ok(false) => return AfterRestore::RunWork,
        Err(error) => Err(error),
    };

    let rejection = match copy {
        Ok(Some(result)) => {
            let report = WorkReport::new(FinalWrite::Complete(result.clone()), ResponseKind::Success);
            if let Err(reply) = end_nested(run, report, keeper).await {
                return AfterRestore::Reply(reply);
            }
            return AfterRestore::Reply(reply_with(result));
        }
        Ok(None) => {
            // A missing copy shows that the work has not run, unless the outer work is so old that copies have expired.
            // In that case, `report_if_expired` also marks the outer work as needing an operator.
            let may_have_run = nested.is_some_and(Nested::report_if_expired);
            if !may_have_run {
                return AfterRestore::RunWork;
            }
            Rejection::OutcomeUnknown.into()
        }
        Err(error) => Reply::Rejected(Rejection::StoreUnavailable, Some(error)),
    };

    // The work has not started, so the run asks to release the key.
    let _ = run.end(WorkReport::nothing_done()).await;
    AfterRestore::Reply(rejection)
}

/// Ends the run of a nested key, and keeps a copy of the result that the key then has.
pub(super) async fn end_nested(run: &mut Run, report: WorkReport, keeper: &CopyKeeper) -> Result<RunStatus, Reply> {
    // The copy is normally written first, so that a crash cannot leave a result without one. If the result may still
    // fail to be stored, the keeper returns it instead, and its copy has to wait until the run has ended.
    let uncopied_result = keeper.keep_early(run, &report).await;
    let ended = run.end(report).await;

    let result_to_copy = match &ended {
        Ok(RunStatus::Ended(FinalWrite::Complete(_))) => uncopied_result,
        Ok(RunStatus::Ended(FinalWrite::Release | FinalWrite::Abandon) | RunStatus::Streaming) => None,
        // Another run may have completed the key.
        Err(reply) => result_in(reply),
    };
    if let Some(result) = result_to_copy {
        keeper.keep(&result).await;
    }
    ended
}

/// Returns the reply that a call gets for a key with this stored result. [`result_in`] is the inverse.
fn reply_with(result: StoredResponse) -> Reply {
    if result.is_replayable() {
        Reply::Stored(result)
    } else {
        Rejection::NotReplayable { status: result.status() }.into()
    }
}

/// Returns the key's stored result, if the reply shows that the work is done.
///
/// A result that cannot be replayed counts too, because its copy still keeps the work from running again.
pub(super) fn result_in(reply: &Reply) -> Option<StoredResponse> {
    match reply {
        Reply::Stored(result) => Some(result.clone()),
        Reply::Rejected(Rejection::NotReplayable { status }, _) => Some(StoredResponse::not_replayable(*status)),
        Reply::Rejected(..) => None,
    }
}
