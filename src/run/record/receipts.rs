//! Finds out whether a handler's database transactions have committed.
//!
//! A handler books a seat, and its `COMMIT` times out. That commit is now *in doubt*, and the client must not be told
//! that the booking has failed if it has succeeded. So each such transaction also inserts a *receipt*, a row that holds
//! its result. The insert only succeeds while the record of the idempotency key has this request's fencing token.
//!
//! A receipt proves that its transaction has committed. A missing receipt proves nothing, because the commit may still
//! be on its way. So [`resolve_commits`] first replaces the record's fencing token, which shuts that commit out, and
//! then reads the receipts again.
//!
//! What is found goes into the *journal*, the request's in-memory list of its calls and their results.

use tokio::time::{Instant, sleep};

use crate::{
    response::StoredResponse,
    run::state::{context::RunContext, engine::FIRST_RETRY_DELAY},
    store::{Claim, Fenced, StoreError, monitor::Hold, steps::decode},
};

/// Reads the receipt with this name into the journal, if it exists. The store may return further receipts too.
///
/// Returns [`Fenced::Lost`] if the record no longer has this run's fencing token.
pub(in crate::run) async fn read_receipt(run: &RunContext, name_hash: &str) -> Result<Fenced, StoreError> {
    let read = run.engine.store.find_receipt(&run.id, run.token(), name_hash);
    let Some(receipts) = run.engine.with_timeout("lookup", read).await? else { return Ok(Fenced::Lost) };
    merge_receipts(run, &receipts)?;
    Ok(Fenced::Applied)
}

/// Adds these receipts to the journal, where their commits then count as finished.
pub(in crate::run) fn merge_receipts(run: &RunContext, receipts: &[StoredResponse]) -> Result<(), StoreError> {
    let receipts = receipts.iter().map(decode).collect::<Result<_, _>>()?;
    run.journal().merge_receipts(receipts);
    Ok(())
}

/// Marks the commits in doubt as failed if they have not happened, and makes sure that they never will.
///
/// A commit stays in doubt if the store cannot tell. One that has happened stays in doubt too, because the handler has
/// seen an error for it, and so its response cannot be trusted.
pub(in crate::run) async fn resolve_commits(run: &RunContext) {
    // The token is about to change. A concurrent write with the old token would conclude that the record is lost.
    let _paused = run.pause_writes().await;
    let commits = run.journal().commits_in_doubt();

    // On a database with a single writer, such as SQLite, this run's own open transaction may hold the write lock. No
    // other commit can get through then, so the token can stay.
    let are_commits_shut_out = run.transaction_hold() == Hold::WriteLock || replace_token(run).await;
    if !are_commits_shut_out {
        return;
    }

    let Ok(Some(receipts)) = run.engine.receipts(&run.id, run.token()).await else { return };
    if merge_receipts(run, &receipts).is_ok() {
        run.journal().rule_out(&commits);
    }
}

/// Gives the record a new fencing token, and returns whether the store has confirmed that.
///
/// The write waits for a commit in progress, and prevents later commits with the old token.
async fn replace_token(run: &RunContext) -> bool {
    let engine = &run.engine;
    let old_claim = run.claim();
    let new_token = old_claim.token.replacement(old_claim.token.recoveries());
    let new_claim = Claim::new(new_token, old_claim.fingerprint, old_claim.lease).replacing(old_claim.token);

    let started_at = Instant::now();
    let sent_at = loop {
        let sent_at = Instant::now();
        match engine.with_timeout("renew", engine.store.replace_token(&run.id, &new_claim)).await {
            Ok(Fenced::Applied) => break sent_at,
            Err(error) if error.is_unavailable() && started_at.elapsed() < engine.policy.store_timeout => {
                sleep(FIRST_RETRY_DELAY).await;
            }
            // If the record has the new token all the same, its lease expires by itself.
            Ok(Fenced::Lost) | Err(_) => return false,
        }
    };

    let mut state = run.state();
    state.ownership.switch_token(new_token, sent_at);
    // The run's transaction was prepared with the old token, and completes the record with the new one.
    if let Some(monitor) = &run.monitor {
        monitor.activity().new_token = Some(new_token);
    }
    true
}
