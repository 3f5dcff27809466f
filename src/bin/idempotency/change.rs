//! Checks and makes a change that lets the work of an abandoned record continue.
//!
//! A change [settles or retracts](../../../ARCHITECTURE.md#glossary) one step, or only resumes the key.
//! [`CheckedChange::new`] validates it without writing anything, so the commands in `resume` can show its warnings
//! before they ask for confirmation, and a dry run of `apply` can stop there. [`CheckedChange::perform`] then writes.

use std::sync::Arc;

use serde_json::value::RawValue;
use tower_idempotency::{
    IdempotencyLayer,
    listing::{self, Entry, LookedUp, Outlook, Stage},
    store::{Inspect, Record, RecordId},
};

use crate::{failure::Failure, quote, records};

const UNRECORDED_STEP_WARNING: &str = "if a version before 0.2 has left this key, a later step may have begun without \
    being recorded, and the next attempt would repeat it";

/// The advice for work that an operator may have to finish manually. A later attempt would repeat those manual writes,
/// so the advice leads to the section of the runbook that ends the key.
const MANUAL_WORK_ADVICE: &str = "read \"Before you settle or release a key\" in docs/reconciling.md, because a later \
    attempt repeats your manual work unless you `settle` the key";

/// An operator's change to an abandoned record, after which its work can continue.
pub(crate) enum Change {
    /// Gives a step its result, so that the next attempt does not call it.
    SettleStep { step: String, result: Box<RawValue> },
    /// Declares that a step had no side effect, so that the next attempt calls it again.
    RetractStep { step: String },
    /// Leaves all steps as they are.
    Resume,
}

/// What it means if a settled step gets a different result from the same lookup.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum SecondResult {
    /// The new result replaces the old one, because repeating `settle-step` is the documented way to correct a result.
    Correction,
    /// The new result is rejected, unless an attempt has run since and could not use the old one. In a file of
    /// findings, a second result is a mistake, such as a join with two rows for one key.
    Contradiction,
}

/// A change that has been validated against its record.
pub(crate) struct CheckedChange<'a> {
    id: &'a RecordId,
    record: &'a Record,
    change: &'a Change,
    /// The attempt that the operator has looked up.
    looked_up: LookedUp,
    /// Whether another step has a result that no attempt may use, so that every call of that step fails.
    has_void_result: bool,
    /// The names of the steps that are still unfinished after the change.
    pub(crate) unfinished: Vec<String>,
    /// Whether a retry or a recovery can continue the work after the change.
    pub(crate) outlook: Outlook,
    pub(crate) warnings: Vec<String>,
}

impl Change {
    /// Returns the name of the step that is changed, if any.
    pub(crate) fn step(&self) -> Option<&str> {
        match self {
            Self::SettleStep { step, .. } | Self::RetractStep { step } => Some(step),
            Self::Resume => None,
        }
    }
}

impl<'a> CheckedChange<'a> {
    /// Checks that an abandoned record allows a change, and that the change's step has not run since the lookup.
    pub(crate) async fn new(
        store: &dyn Inspect,
        id: &'a RecordId,
        record: &'a Record,
        change: &'a Change,
        looked_up: LookedUp,
        second_result: SecondResult,
    ) -> Result<Self, Failure> {
        let receipts = records::receipts(store, id, record).await?;
        let Ok(entries) = listing::entries(id, record, &receipts) else {
            return Err(Failure::usage(
                "the steps of this key are encrypted or damaged; add the --encryption-key that they were written with",
            ));
        };

        if let Some(step) = change.step() {
            let stages = entries.iter().map(|entry| (entry.name.as_str(), entry.stage));
            listing::check_changeable(step, stages).map_err(Failure::rejected)?;
        }

        let mut warnings = Vec::new();
        if let Some(warning) = check_lookup(looked_up, record, change, second_result)? {
            warnings.push(warning);
        }

        let has_work = change.step().is_some() || entries.iter().any(|entry| !entry.stage.is_harmless());
        let outlook = Outlook::of(id, record, &receipts, has_work);
        if may_have_unrecorded_step(store, id, record, &entries, outlook).await? {
            warnings.push(UNRECORDED_STEP_WARNING.to_owned());
        }

        let mut checked =
            Self { id, record, change, looked_up, has_void_result: false, unfinished: Vec::new(), outlook, warnings };
        checked.account_for_other_steps(entries);
        Ok(checked)
    }

    /// Notes the steps that this change leaves void or unfinished, and warns of them.
    fn account_for_other_steps(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            // Settling or retracting a step replaces its result, so that step's present state does not matter.
            if self.change.step() == Some(entry.name.as_str()) {
                continue;
            }

            if entry.is_void {
                self.has_void_result = true;
                self.warnings.push(format!(
                    "the result of {} is void, so every attempt that calls it fails. Unless the handler now skips it, \
                     {MANUAL_WORK_ADVICE}",
                    quote::word(&entry.name)
                ));
            }
            if entry.stage == Stage::InDoubt {
                self.unfinished.push(entry.name);
            }
        }

        if !self.unfinished.is_empty() {
            let names: Vec<_> = self.unfinished.iter().map(|name| quote::word(name)).collect();
            self.warnings.push(format!(
                "still unfinished: {}. If the service may not repeat these steps, settle or retract them too",
                names.join(", ")
            ));
        }
    }

    /// Updates the outlook and the warnings with the `reason` for which the recovery scan has marked the key as stuck.
    pub(crate) fn account_for_stuck_mark(&mut self, reason: Option<&str>) {
        match reason {
            // The record may name a recovery function, but no service has that function.
            Some("no-recovery") => self.outlook.recovery = false,
            Some("wrong-result") if matches!(self.change, Change::Resume) => {
                let warning = "a settled step keeps its result of the wrong type; repeat `settle-step`";
                self.warnings.push(warning.to_owned());
            }
            _ => {}
        }
    }

    /// Adds a warning if the change only resumes a key whose work cannot continue without a request from its client.
    pub(crate) fn warn_if_resume_needs_client(&mut self) {
        let continues_without_client = self.outlook.recovery || self.outlook.is_nested;
        if matches!(self.change, Change::Resume) && !continues_without_client {
            let warning = "no recovery function handles this key, so it stays unfinished until its client retries or \
                you settle it";
            self.warnings.push(warning.to_owned());
        }
    }

    /// Makes the change, unless its step has been called since the check. Returns the message for the operator.
    pub(crate) async fn perform(&self, layer: &IdempotencyLayer<Arc<dyn Inspect>>) -> Result<String, Failure> {
        // The layer stores which attempt a result was looked up for, so that an older lookup cannot replace it.
        let mut looked_up_record = self.record.clone();
        looked_up_record.attempt = self.looked_up.attempt;
        let layer = layer.as_of(&looked_up_record);

        let result = match self.change {
            Change::SettleStep { step, result } => layer.settle_step(self.id, step, result).await,
            Change::RetractStep { step } => layer.retract_step(self.id, step).await,
            Change::Resume => layer.resume(self.id).await,
        };
        records::expect_done(self.id, result)?;
        Ok(self.success_message())
    }

    /// Says what has been done, and what will continue the work.
    fn success_message(&self) -> String {
        let key = quote::key(self.id.key());
        let done = match self.change {
            Change::SettleStep { step, .. } => format!("settled {}", quote::word(step)),
            Change::RetractStep { step } => format!("retracted {}", quote::word(step)),
            Change::Resume => "resumed".to_owned(),
        };

        let Outlook { retry, recovery, is_nested } = self.outlook;
        if !retry && !recovery {
            format!(
                "{done}, but nothing continues {key}, because no client knows this key and no recovery function \
                 handles it. To finish or undo its work, {MANUAL_WORK_ADVICE}"
            )
        } else if self.has_void_result {
            format!("{done}, but {key} has a void result, so no attempt can finish it unless it skips that step")
        } else if retry && recovery {
            format!("{done}: the next retry or recovery continues {key}")
        } else if recovery {
            format!("{done}: the next recovery continues {key}")
        } else if is_nested {
            format!(
                "{done}: {key} is nested in other work, so the next attempt of the outer work continues it. Do not \
                 make its writes manually while the outer work is unfinished"
            )
        } else {
            format!(
                "{done}: only a retry continues {key}, because no recovery function handles it. Have the client resend \
                 the request. If it cannot, {MANUAL_WORK_ADVICE}"
            )
        }
    }
}

/// Fails if the operator's lookup is outdated, or has only an attempt number instead of an attempt ID.
///
/// Returns a warning if the change replaces an earlier finding.
fn check_lookup(
    looked_up: LookedUp,
    record: &Record,
    change: &Change,
    second_result: SecondResult,
) -> Result<Option<String>, Failure> {
    let mut warning = None;
    if let Change::SettleStep { step, result } = change {
        let may_correct = second_result == SecondResult::Correction;
        warning = looked_up.check_result(record, step, result.get(), may_correct).map_err(Failure::rejected)?;
    }

    let is_retraction = matches!(change, Change::RetractStep { .. });
    looked_up.check(record, change.step(), is_retraction).map_err(Failure::rejected)?;
    records::expect_attempt_id(Some(looked_up))?;
    Ok(warning)
}

/// Returns whether a record may be from a plain layer before version 0.2, which began a step without recording it.
async fn may_have_unrecorded_step(
    store: &dyn Inspect,
    id: &RecordId,
    record: &Record,
    entries: &[Entry],
    outlook: Outlook,
) -> Result<bool, Failure> {
    // A recovery function or a step's start time shows that each step was recorded before it began.
    let records_intents = outlook.recovery || entries.iter().any(|entry| entry.began.is_some());
    if records_intents || has_only_commits(entries) {
        return Ok(false);
    }

    let summary = records::summary(store, id).await?;
    Ok(summary.is_some_and(|summary| listing::may_lack_intents(&summary, record)))
}

/// Returns whether the work has committed a transaction, and has had no other side effect that its record shows.
fn has_only_commits(entries: &[Entry]) -> bool {
    let is_commit = |entry: &Entry| entry.stage == Stage::Committed;
    entries.iter().any(is_commit) && entries.iter().all(|entry| is_commit(entry) || entry.stage.is_harmless())
}
