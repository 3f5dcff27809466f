//! Copies of nested runs' results, kept for as long as the outer work needs them.
//!
//! No store can change the expiry of a completed record, and the outer record has no room for a long list. So each
//! result is stored a second time, as a completed record next to the original. The outer run removes its copies when it
//! is done.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use tokio::time::timeout;
use uuid::Uuid;

use crate::{
    fingerprint::{Digest, Fingerprint},
    key::IdempotencyKey,
    response::StoredResponse,
    run::{
        journal::Journal,
        lifecycle::{claim::PendingClaim, run::Run},
        rules::final_write::{Effects, FinalWrite, WorkReport},
        state::{
            active_runs::RunGuard,
            context::{NestedCopy, RunContext},
            engine::{Engine, NESTED_RETENTION},
        },
        steps::TRACKED,
    },
    store::{Claim, Claimed, Fenced, Lease, RecordId, State, StoreError, Token},
};

/// No work runs under a copy's claim, so all copies share one fencing token. Any attempt can then finish an interrupted
/// write.
const TOKEN: Uuid = Uuid::from_u128(0x636f_7079_0000_4000_8000_0000_0000_0000);

/// This lease leaves time to complete the copy, and lets an interrupted write expire before anything reports it.
const LEASE: Lease = Lease { term: Duration::from_secs(60), unsettled: Duration::from_secs(1) };

/// How many copies are removed at the same time.
const REMOVALS: usize = 8;

/// Keeps the result of one nested run for the work around it.
pub(crate) struct Keeper {
    outer: Arc<RunContext>,
    copy: NestedCopy,
    fingerprint: Fingerprint,
    /// Whether an earlier attempt may have made the copy.
    is_rerun: bool,
}

impl Keeper {
    /// `within` identifies the step of `outer` around the nested run. The key of `nested` is marked as a nested key.
    pub(in crate::run) fn new(
        outer: Arc<RunContext>,
        within: Option<String>,
        is_rerun: bool,
        nested: &mut PendingClaim,
    ) -> Self {
        let claim = &mut nested.claim;
        claim.token = claim.token.nested();
        // In plain mode, its finished steps would expire with the retention.
        claim.lease.unsettled = claim.lease.unsettled.max(NESTED_RETENTION);
        let fingerprint = claim.fingerprint;
        let hash = [outer.id.scope().as_str(), outer.id.key().as_str(), nested.id.key().as_str()]
            .into_iter()
            .fold(fingerprint, |hash, part| hash.with_input(part.as_bytes()));
        let key =
            format!("~nested:{}", Digest::of_two(outer.claim().fingerprint.as_bytes(), hash.as_bytes()).digits(32));
        let id =
            RecordId::new(nested.id.scope().clone(), IdempotencyKey::new(&key).expect("it is short and printable"));
        Self { outer, copy: NestedCopy { engine: nested.engine(), id, within }, fingerprint, is_rerun }
    }

    /// Lets a `Once` within nested work in plain mode find the outer work, in whichever task it runs.
    pub(crate) fn enclose<F: Future>(keeper: Option<&Self>, work: F) -> impl Future<Output = F::Output> + use<F> {
        TRACKED.scope(keeper.map(|keeper| Arc::clone(&keeper.outer)), work)
    }

    /// Returns the result that an earlier attempt of the outer work has kept.
    pub(crate) async fn find(&self) -> Result<Option<StoredResponse>, StoreError> {
        if !self.is_rerun {
            return Ok(None);
        }
        match self.copy.engine.look_up(&self.copy.id).await?.map(|record| record.state) {
            Some(State::Completed(result)) if result.is_sealed() => {
                Err(StoreError::damaged("the result is encrypted, but the store is not wrapped in `EncryptedStore`"))
            }
            Some(State::Completed(result)) => Ok(Some(result)),
            _ => Ok(None),
        }
    }

    /// Stores the copy. Returns whether the outer work can do without the original.
    pub(crate) async fn keep(&self, result: &StoredResponse) -> bool {
        let is_over = || self.outer.state().copies.as_ref().is_some_and(|copies| copies.is_over);
        if is_over() {
            return true;
        }
        let is_kept = matches!(self.write(result).await, Ok(Fenced::Applied));
        self.outer.state().copies.get_or_insert_default().kept.push(self.copy.clone());
        if is_over() {
            remove(self.copy.clone()).await;
        }
        is_kept
    }

    /// Copies the result before the nested run ends, so that a crash cannot leave a result without its copy. If the
    /// result may not be stored after all, returns it instead, to be [kept](Self::keep) afterwards.
    pub(crate) async fn keep_early(&self, run: &Run, report: &WorkReport) -> Option<StoredResponse> {
        let (FinalWrite::Complete(result), run) = (&report.final_write, &run.context) else { return None };
        let is_open = |journal: &Journal| journal.effects() > Effects::Finished || journal.restriction(false).is_some();
        let may_fail = run.has_begun_transaction() || run.state().journal.as_deref().is_some_and(is_open);
        let has_copy = may_fail || self.keep(result).await;
        run.state().claim.has_copy = has_copy;
        may_fail.then(|| result.clone())
    }

    async fn write(&self, result: &StoredResponse) -> Result<Fenced, StoreError> {
        let NestedCopy { engine, id, .. } = &self.copy;
        let claim = Claim { likely_retention: None, ..Claim::new(Token::from_uuid(TOKEN), self.fingerprint, LEASE) };
        if let Claimed::Existing(record) = engine.with_timeout("claim", engine.store.claim(id, &claim)).await?
            && let State::Completed(_) = record.state
        {
            return Ok(Fenced::Applied);
        }
        let write = engine.store.complete(id, claim.token, result, NESTED_RETENTION);
        engine.with_write_timeout(Some(result), "complete", write).await
    }
}

impl Run {
    /// Returns whether the record has no steps, so nothing in it shows that the key has run before.
    pub(crate) async fn is_blank(&self) -> Result<bool, StoreError> {
        let run = &self.context;
        if run.attempt > 1 && run.load_steps().await.is_err() {
            return Err(StoreError::unavailable("the steps of earlier attempts cannot be read"));
        }
        // An operator who resumes a key without steps writes an empty list.
        let has_steps = |journal: &Journal| journal.is_in_record() && journal.stored_steps().next().is_some();
        Ok(!run.state().journal.as_deref().is_some_and(has_steps))
    }
}

impl RunContext {
    /// Removes the copies that no later attempt can need, after the store has confirmed the final write. `is_over` says
    /// whether the key is completed or released.
    pub(in crate::run) fn remove_copies(&self, is_over: bool, run_guard: Option<&RunGuard>) {
        let mut state = self.state();
        let Some(copies) = &mut state.copies else { return };
        copies.is_over = is_over;
        let mut copies = std::mem::take(&mut copies.kept);
        if !is_over {
            let saved = HashSet::<&str>::from_iter(state.journal.iter().flat_map(|journal| journal.saved_steps()));
            let is_needed = |copy: &&NestedCopy| copy.within.as_deref().is_none_or(|step| !saved.contains(step));
            let needed = HashSet::<RecordId>::from_iter(copies.iter().filter(is_needed).map(|copy| copy.id.clone()));
            copies.retain(|copy| !needed.contains(&copy.id));
        }
        drop(state);
        if !copies.is_empty() {
            let run_guard = run_guard.map(RunGuard::another);
            tokio::spawn(async move {
                stream::iter(copies).for_each_concurrent(REMOVALS, remove).await;
                drop(run_guard);
            });
        }
    }
}

/// A copy that cannot be removed expires by itself, so a failure is not worth a warning.
async fn remove(copy: NestedCopy) {
    let Engine { store, policy, .. } = &*copy.engine;
    let _ = timeout(policy.store_timeout, store.forget(&copy.id, Token::from_uuid(TOKEN))).await;
}
