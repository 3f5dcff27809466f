//! Adds to a listed record what only a lookup shows: its `attempt_id`, and whether the recovery scan will delete it.

use serde_json::Value;
use tower_idempotency::{
    listing::{self, LookedUp},
    store::{Filter, Inspect, Phase, Record, RecordId, State, Summary},
};

use crate::{
    failure::Failure,
    half_done::may_have_work,
    output::{self, print_error},
};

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

    /// Returns the row and the document of a record.
    pub(crate) async fn describe(&mut self, summary: &Summary) -> (String, Value) {
        let mut summary = summary.clone();
        let mut attempt_id = None;
        if matches!(summary.phase, Phase::Abandoned { .. }) {
            let expiry = listing::expiry_without_work(&summary);
            let found = if self.has_failed { None } else { self.look_up(&summary).await.ok() };
            self.has_failed = found.is_none();
            if let Some(Some((looked_up, has_work))) = found {
                attempt_id = Some(looked_up.to_string());
                summary.expires_in = if has_work { summary.expires_in } else { expiry };
            } else if self.has_failed && !self.has_warned && expiry != summary.expires_in {
                self.has_warned = true;
                print_error("warning: a lookup has failed, so abandoned keys may expire sooner than this list shows");
            }
        }
        let mut document = output::record(&summary);
        if let Some(attempt_id) = attempt_id {
            document["attempt_id"] = attempt_id.into();
        }
        (output::row(&summary), document)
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
