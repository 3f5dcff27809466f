//! The operator's command that lets a crashed request continue.
//!
//! A handler has crashed during a *step*, a call to another service such as a charge. Nobody knows whether the card was
//! charged, so the request may be unable to go on. The operator checks with the gateway, and passes the answer as a
//! [`StepChange`]: either the step's result, or a *retraction*, which says that the step had no effect.
//!
//! The command does not run the handler. It only edits the list of steps in the key's record:
//!
//! 1. `resume` checks that the operator's information is not outdated, and that the change is valid.
//! 2. `take_over`, in the parent module, makes the command the record's owner, so that no retry runs in between. The
//!    record's *fencing token*, the ID of its owner, changes with that *claim*.
//! 3. `resume_as_owner` writes the new list, and leaves the record *abandoned* again, without an owner. The next retry
//!    or automatic recovery continues from there.
//!
//! `as_of` is the attempt that the operator has looked up.

use serde_core::Serialize;

use super::{Command, Settled};
use crate::{
    observe::Event,
    response::StoredResponse,
    run::{
        admin::{
            checks::{check_lookup, invalid_command},
            listing::{Stage, check_changeable},
        },
        journal::{
            Journal,
            last_calls::{LastCalls, LookedUp},
        },
        rules::final_write::FinalWrite,
        state::coordinator::Coordinator,
    },
    store::{Claim, Fenced, Record, RecordId, State, StoreError},
};

/// What an operator has found out about an unfinished step.
#[derive(Debug)]
pub(crate) struct StepChange<'a> {
    name: &'a str,
    /// The step's result as JSON, or `None` if the step is retracted.
    result: Option<String>,
}

impl<'a> StepChange<'a> {
    /// Declares that the step with this name has finished with this result.
    pub(crate) fn result<T: Serialize + ?Sized>(name: &'a str, result: &T) -> Result<Self, StoreError> {
        let json = serde_json::to_string(result)
            .map_err(|error| invalid_command(format!("the result is not JSON: {error}")))?;
        Ok(Self { name, result: Some(json) })
    }

    /// Declares that the step with this name has had no side effect, so that it may be called again.
    pub(crate) fn retraction(name: &'a str) -> Self {
        Self { name, result: None }
    }

    /// Fails if the operator has said which attempt they looked up, and a later one may have called the step.
    fn check_lookup(&self, record: &Record, as_of: Option<LookedUp>) -> Result<(), StoreError> {
        let Some(looked_up) = as_of else { return Ok(()) };
        let is_retraction = self.result.is_none();
        looked_up.check(record, Some(self.name), is_retraction).map_err(invalid_command)
    }
}

impl Coordinator {
    /// Lets the work of an abandoned record resume, optionally after changing one of its steps.
    pub(in crate::run) async fn resume(
        &self,
        id: &RecordId,
        change: Option<&StepChange<'_>>,
        as_of: Option<LookedUp>,
    ) -> Result<Settled, StoreError> {
        let Some(record) = self.current_record(id).await? else { return Ok(Settled::Absent) };
        let State::Abandoned { .. } = record.state else { return Ok(Settled::unchanged(&record)) };
        match change {
            Some(change) => change.check_lookup(&record, as_of)?,
            None => check_lookup(&record, as_of)?,
        }

        // The change is tried out before the takeover, so that an invalid change leaves the record untouched.
        if self.resumed_step_list(id, &record, change).await?.is_none() {
            return Ok(Settled::InFlight);
        }

        // The record says which attempt has last called each step, so that outdated lookups can be rejected. A takeover
        // normally counts as a call of every step. An operator who has looked up two steps could then enter only the
        // first. This command calls no step, so it carries the old information over.
        let mut last_calls = LastCalls::of(&record);
        let mut corrected_step = None;
        if let Some(StepChange { name, result: Some(result) }) = change {
            let looked_up = as_of.unwrap_or_else(|| LookedUp::of(&record));
            // The step may already have a result from an operator. It may be corrected on the basis of the same lookup,
            // as after a typo, and that only causes a warning.
            let may_correct = true;
            let warning = looked_up.check_result(&record, name, result, may_correct).map_err(invalid_command)?;
            if warning.is_some() {
                corrected_step = Some(name);
            }
            last_calls.note_lookup(name, looked_up.attempt);
        }

        let settled = self.take_over(id, &record, Command::Resume { change, last_calls }).await?;
        if settled == Settled::Done
            && let Some(name) = corrected_step
        {
            self.warnings.emit(&Event::FindingReplaced(id, name));
        }
        Ok(settled)
    }

    /// Builds the step list with which the work can resume. Returns `None` if the record's fencing token has changed.
    async fn resumed_step_list(
        &self,
        id: &RecordId,
        record: &Record,
        change: Option<&StepChange<'_>>,
    ) -> Result<Option<StoredResponse>, StoreError> {
        // The request's committed transactions are in separate rows, the receipts. A `Journal` merges them with the
        // steps.
        let Some(receipts) = self.receipts(id, record.token).await? else { return Ok(None) };
        let mut journal = Journal::of_record(record, &receipts)?;

        if let Some(StepChange { name, result }) = change {
            let stages = journal.stored_steps().map(|step| (step.name(), Stage::of(step)));
            check_changeable(name, stages).map_err(invalid_command)?;

            let limit = self.policy.results_limit();
            if result.as_ref().is_some_and(|json| json.len() > limit) {
                return Err(invalid_command(format!("the result has more than {limit} bytes")));
            }
            journal.settle(name, result.as_deref());
        }
        Ok(Some(journal.encode_resumed(record.token)))
    }

    /// Writes the new list of steps to a record that the command has taken over with this claim, and abandons it again.
    pub(super) async fn resume_as_owner(
        &self,
        id: &RecordId,
        claim: &Claim,
        change: Option<&StepChange<'_>>,
        last_calls: LastCalls,
    ) -> Result<Settled, StoreError> {
        // The record is read again, because a slow run could finish a step or a commit until the takeover.
        let Some(record) = self.look_up(id).await?.filter(|record| record.token == claim.token) else {
            return Ok(Settled::InFlight);
        };

        // A takeover raises the attempt number. So 1 means that the record had been removed or had expired, and that
        // the claim has created a new one. That one would never expire, and would reject a corrected request with the
        // same key.
        if record.attempt == 1 {
            let _: Fenced = self.write(id, claim, &FinalWrite::Release, None).await?;
            return Ok(Settled::Absent);
        }

        let Some(steps) = self.resumed_step_list(id, &record, change).await? else { return Ok(Settled::InFlight) };
        let steps = last_calls.write(steps, claim.token, record.attempt);
        self.write(id, claim, &FinalWrite::Abandon, Some(steps)).await.map(Settled::from)
    }
}
