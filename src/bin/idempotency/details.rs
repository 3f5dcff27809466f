//! Looks up the abandoned records of a listing, to add two details that their summaries lack.
//!
//! The first is the real expiry, because the [recovery scan](../../../ARCHITECTURE.md#glossary) deletes a record
//! without work early. The second is an attempt ID that stays valid across later attempts which call no step. `list`
//! and `stats` use these details, but do not fail without them.

use tower_idempotency::{
    listing::{self, LookedUp},
    store::{Filter, Inspect, Phase, Record, RecordId, State, Summary},
};

use crate::{failure::Failure, output::print_error, records};

/// Reads the details of the records that were listed with one filter.
pub(crate) struct DetailsReader<'a> {
    store: &'a dyn Inspect,
    filter: &'a Filter,
    /// Whether a lookup has failed, after which no other is tried. A Redis user with read-only access can list records,
    /// but cannot look them up.
    has_failed: bool,
    /// Whether the operator has been warned that the listed expiries may be wrong.
    has_warned: bool,
}

/// What a lookup shows about an abandoned record.
struct Details {
    attempt_id: LookedUp,
    may_have_work: bool,
}

impl<'a> DetailsReader<'a> {
    pub(crate) fn new(store: &'a dyn Inspect, filter: &'a Filter) -> Self {
        Self { store, filter, has_failed: false, has_warned: false }
    }

    /// Corrects the expiry in a record's summary, and returns the record's attempt ID. A record in flight has none.
    ///
    /// Without a successful lookup, the expiry stays as it was listed, and the attempt ID comes from the summary.
    pub(crate) async fn refine(&mut self, summary: &mut Summary) -> Option<LookedUp> {
        if !matches!(summary.phase, Phase::Abandoned { .. }) {
            return LookedUp::listed(summary);
        }

        if !self.has_failed {
            match self.look_up(summary).await {
                Ok(Some(details)) => {
                    if !details.may_have_work {
                        summary.expires_in = listing::expiry_without_work(summary);
                    }
                    return Some(details.attempt_id);
                }
                Ok(None) => return LookedUp::listed(summary),
                Err(_) => self.has_failed = true,
            }
        }

        self.warn_of_unchecked_expiry(summary);
        LookedUp::listed(summary)
    }

    /// Warns once that a record which could not be looked up may expire sooner than its summary says.
    fn warn_of_unchecked_expiry(&mut self, summary: &Summary) {
        let may_expire_sooner = listing::expiry_without_work(summary) != summary.expires_in;
        if may_expire_sooner && !self.has_warned {
            self.has_warned = true;
            print_error("warning: a lookup has failed, so abandoned keys may expire sooner than this list shows");
        }
    }

    /// Reads the details of an abandoned record.
    ///
    /// Returns `None` if the record has changed since it was listed, is damaged, or has an unknown scope.
    async fn look_up(&self, summary: &Summary) -> Result<Option<Details>, Failure> {
        let Some(id) = records::listed_id(summary, self.filter) else { return Ok(None) };
        let record = match self.store.lookup(&id).await {
            Ok(Some(record)) => record,
            Ok(None) => return Ok(None),
            Err(error) if error.is_damaged() => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        let is_as_listed = matches!(record.state, State::Abandoned { .. }) && record.attempt == summary.attempt;
        if !is_as_listed {
            return Ok(None);
        }

        let may_have_work = may_have_work(self.store, &id, &record).await?;
        Ok(Some(Details { attempt_id: LookedUp::of(&record), may_have_work }))
    }
}

/// Returns whether an abandoned record has a step or a receipt. What cannot be read counts as work.
async fn may_have_work(store: &dyn Inspect, id: &RecordId, record: &Record) -> Result<bool, Failure> {
    if may_have_steps(id, record) {
        return Ok(true);
    }
    if !store.keeps_receipts().await? {
        return Ok(false);
    }

    match store.receipts(id, record.token).await {
        Ok(Some(receipts)) => Ok(!receipts.is_empty()),
        // The record has changed since the lookup, so its receipts are unknown.
        Ok(None) => Ok(true),
        Err(error) if error.is_damaged() => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether a record's step list leaves something to finish, or cannot be read.
fn may_have_steps(id: &RecordId, record: &Record) -> bool {
    if listing::has_empty_list(record) {
        return false;
    }
    match listing::entries(id, record, &[]) {
        Ok(entries) => entries.iter().any(|entry| !entry.stage.is_harmless()),
        Err(_) => true,
    }
}
