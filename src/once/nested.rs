//! Keeps the result of a nested `Once` call until the outer work has finished.

use crate::{
    reject::Rejection,
    response::StoredResponse,
    run::{FinalWrite, Keeper, Nested, Reply, ResponseKind, Run, RunStatus, WorkReport},
};

/// Returns the key's stored result, if the reply shows that there is one.
pub(super) fn result_in(reply: &Reply) -> Option<StoredResponse> {
    match reply {
        Reply::Stored(result) => Some(result.clone()),
        Reply::Refused(Rejection::NotReplayable { status }, _) => Some(StoredResponse::not_replayable(*status)),
        Reply::Refused(..) => None,
    }
}

/// Handles a nested key whose record has expired. If the key has run for the outer work, or may have, this ends the run
/// and returns the reply as `Err`.
pub(super) async fn restore(run: &mut Run, keeper: &Keeper, nested: Option<&Nested>) -> Result<(), Reply> {
    let found = match run.is_blank().await {
        Ok(true) => keeper.find().await,
        // The record has steps, so the work can resume from them.
        Ok(false) => return Ok(()),
        Err(error) => Err(error),
    };
    let reply = match found {
        Ok(Some(result)) => {
            let report = WorkReport::new(FinalWrite::Complete(result.clone()), ResponseKind::Success);
            end_nested(run, report, keeper).await?;
            let status = result.status();
            return Err(if result.is_replayable() {
                Reply::Stored(result)
            } else {
                Rejection::NotReplayable { status }.into()
            });
        }
        Ok(None) if nested.is_some_and(Nested::may_have_expired) => Rejection::OutcomeUnknown.into(),
        Ok(None) => return Ok(()),
        Err(error) => Reply::Refused(Rejection::StoreUnavailable, Some(error)),
    };
    let _ = run.end(WorkReport::nothing_done()).await;
    Err(reply)
}

/// Ends the run, and keeps a copy of its result.
pub(super) async fn end_nested(run: &mut Run, report: WorkReport, keeper: &Keeper) -> Result<RunStatus, Reply> {
    let uncopied = keeper.keep_early(run, &report).await;
    let ended = run.end(report).await;
    let result = match &ended {
        Ok(RunStatus::Ended(FinalWrite::Complete(_))) => uncopied,
        Ok(RunStatus::Ended(FinalWrite::Release | FinalWrite::Abandon) | RunStatus::Streaming) => None,
        Err(reply) => result_in(reply),
    };
    if let Some(result) = result {
        keeper.keep(&result).await;
    }
    ended
}
