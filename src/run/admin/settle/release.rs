//! The operator's command that removes the record of a crashed request, so that a retry starts afresh.
//!
//! The retry repeats everything that the request has done. So the command depends on what the record shows:
//!
//! | the request has | the release |
//! | --- | --- |
//! | done nothing that the record shows | succeeds |
//! | started *steps*, which are calls to other services | fails, unless the operator says that they have undone them |
//! | committed a transaction, as a row called a *receipt* proves | always returns [`Settled::HasReceipt`] |
//!
//! `release_as_of` is the command with all its checks. `as_of` is the attempt that the operator has looked up, so that
//! the command can fail if a later one may have had a side effect. `release` is the removal itself, which the
//! background scan also uses for records whose time is over.

use super::{Command, Settled, has_looked_up_error};
use crate::{
    observe::Event,
    run::{
        admin::{
            checks::{check_lookup, check_no_hidden_steps, invalid_command},
            listing::describe_started_steps,
        },
        journal::{last_calls::LookedUp, nested},
        rules::final_write::FinalWrite,
        state::coordinator::Coordinator,
    },
    store::{Claim, Record, RecordId, State, StoreError},
};

/// What a release does if the retry could repeat a step or a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnSteps {
    /// The release fails.
    Refuse,
    /// The release erases the steps, because the operator has undone them.
    Erase,
}

impl Coordinator {
    /// Removes an abandoned record unless it has a receipt, or removes a server error that the operator has looked up.
    pub(crate) async fn release_as_of(
        &self,
        id: &RecordId,
        as_of: Option<LookedUp>,
        on_steps: OnSteps,
    ) -> Result<Settled, StoreError> {
        let Some(record) = self.current_record(id).await? else { return Ok(Settled::Absent) };
        // A stored server error can be removed too, but only the very one that the operator has seen.
        if has_looked_up_error(&record, as_of) {
            if on_steps == OnSteps::Refuse {
                check_no_hidden_steps(&record)?;
            }
            return self.remove_completed(id, record.token).await;
        }

        let State::Abandoned { .. } = record.state else { return Ok(Settled::unchanged(&record)) };
        check_lookup(&record, as_of)?;

        if on_steps == OnSteps::Refuse
            && let Some(step_names) = describe_started_steps(&record)
        {
            return self.refuse_release(id, &record, &step_names).await;
        }
        self.release(id, &record).await
    }

    /// Tells the operator why a record with these steps is not released.
    async fn refuse_release(&self, id: &RecordId, record: &Record, step_names: &str) -> Result<Settled, StoreError> {
        // A receipt is reported first, because not even `release_with_steps` overrides it.
        let Some(receipts) = self.receipts(id, record.token).await? else { return Ok(Settled::InFlight) };
        if !receipts.is_empty() {
            return Ok(Settled::HasReceipt);
        }

        Err(invalid_command(format!(
            "releasing the key would erase the steps {step_names}, and a retry would repeat them; use `settle_step`, \
             `retract_step` or `resume`, or `release_with_steps` if you have undone them"
        )))
    }

    /// Removes the abandoned record that the caller has read, unless it has a receipt or has been claimed since.
    pub(in crate::run) async fn release(&self, id: &RecordId, record: &Record) -> Result<Settled, StoreError> {
        let settled = if self.keeps_receipts().await? {
            // A slow handler may be committing right now, so finding no receipt would prove nothing. Becoming the
            // record's owner waits for a commit that is under way, and prevents later ones.
            self.take_over(id, record, Command::Release).await?
        } else {
            // Without receipts, one write is enough. It has no effect if the record's owner (its token) has changed.
            let fenced = self.with_timeout("release", self.store.release(id, record.token)).await?;
            Settled::from(fenced)
        };

        if settled == Settled::Done {
            self.warn_about_released_work(id, record);
        }
        Ok(settled)
    }

    /// Removes a record that the command has taken over with this claim, unless it has a receipt.
    pub(super) async fn release_as_owner(&self, id: &RecordId, claim: &Claim) -> Result<Settled, StoreError> {
        // The store returns `None` if the record has another owner by now.
        let receipts = self.with_timeout("lookup", self.store.receipts(id, claim.token)).await?;
        let Some(receipts) = receipts else { return Ok(Settled::InFlight) };
        if !receipts.is_empty() {
            return Ok(Settled::HasReceipt);
        }
        self.write(id, claim, &FinalWrite::Release, None).await.map(Settled::from)
    }

    /// Logs the steps that a retry of a released record would repeat.
    ///
    /// It also warns if the request has started `Once` jobs. Those have their own records, so the retry could get their
    /// old results.
    fn warn_about_released_work(&self, id: &RecordId, record: &Record) {
        if let Some(step_names) = describe_started_steps(record) {
            self.warnings.emit(&Event::StepsErased(id, &step_names));
        }

        let steps = record.decode_steps().unwrap_or_default();
        if steps.iter().any(|step| step.name() == nested::NAME) {
            self.warnings.emit(&Event::NestedWorkReleased(id));
        }
    }
}
