//! Adds to a listed abandoned record what only a lookup shows: whether the recovery scan will delete it, and an
//! `attempt_id` that outlasts the attempts which call no step.

use tower_idempotency::{
    listing::{self, Entry, LookedUp},
    store::{Filter, Inspect, Phase, Record, RecordId, State, Summary},
};

use crate::{failure::Failure, output::print_error};

pub(crate) struct Details<'a> {
    store: &'a dyn Inspect,
    filter: &'a Filter,
    /// A Redis user who may only read can list records, but cannot look them up.
    has_failed: bool,
    has_warned: bool,
}

impl<'a> Details<'a> {
    pub(crate) fn new(store: &'a dyn Inspect, filter: &'a Filter) -> Self {
        Self { store, filter, has_failed: false, has_warned: false }
    }

    /// Corrects the expiry of a record, and returns its `attempt_id`.
    pub(crate) async fn complete(&mut self, summary: &mut Summary) -> Option<LookedUp> {
        if let Phase::Abandoned { .. } = summary.phase {
            let expiry = listing::expiry_without_work(summary);
            let found = if self.has_failed { None } else { self.look_up(summary).await.ok() };
            self.has_failed = found.is_none();
            if let Some(Some((looked_up, has_work))) = found {
                summary.expires_in = if has_work { summary.expires_in } else { expiry };
                return Some(looked_up);
            }
            if self.has_failed && !self.has_warned && expiry != summary.expires_in {
                self.has_warned = true;
                print_error("warning: a lookup has failed, so abandoned keys may expire sooner than this list shows");
            }
        }
        LookedUp::listed(summary)
    }

    /// Returns the listed attempt, and whether it may have work. Returns `None` if the record has changed or is
    /// damaged.
    async fn look_up(&self, summary: &Summary) -> Result<Option<(LookedUp, bool)>, Failure> {
        // A listing omits a scope that is too long.
        let Some(scope) = summary.scope.as_ref().or(self.filter.wanted_scope()) else { return Ok(None) };
        let id = RecordId::new(scope.clone(), summary.key.clone());
        match self.store.lookup(&id).await {
            Ok(Some(record @ Record { state: State::Abandoned { .. }, .. })) if record.attempt == summary.attempt => {
                Ok(Some((LookedUp::of(&record), may_have_work(self.store, &id, &record).await?)))
            }
            Err(error) if !error.is_damaged() => Err(error.into()),
            _ => Ok(None),
        }
    }
}

/// Returns whether an abandoned record has a step or a receipt, or cannot be read.
async fn may_have_work(store: &dyn Inspect, id: &RecordId, record: &Record) -> Result<bool, Failure> {
    let is_harmless = |entries: Vec<Entry>| entries.iter().all(|entry| entry.stage.is_harmless());
    if !listing::has_empty_list(record) && !listing::entries(id, record, &[]).is_ok_and(is_harmless) {
        return Ok(true);
    }
    if !store.keeps_receipts().await? {
        return Ok(false);
    }
    match store.receipts(id, record.token).await {
        Err(error) if error.is_damaged() => Ok(true),
        receipts => Ok(receipts?.is_none_or(|receipts| !receipts.is_empty())),
    }
}
