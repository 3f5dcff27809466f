//! Finds out what an interrupted run has done, for `list --half-done`.

use serde_json::{Value, json};
use tower_idempotency::{
    Scope,
    store::{Inspect, RecordId, State, StoredStep, Summary},
};

use crate::{failure::Failure, output, quote::word};

/// The width of a row up to its steps.
const WIDTH: usize = 108;

/// The steps and receipts of an interrupted record. `None` stands for what cannot be read.
pub(crate) struct HalfDone {
    steps: Option<Vec<StoredStep>>,
    receipts: Vec<Option<StoredStep>>,
}

impl HalfDone {
    /// Returns `None` if the record has no step and no receipt, or is no longer abandoned. A record that cannot be read
    /// may have some, so it counts as half done.
    pub(crate) async fn of(
        store: &dyn Inspect,
        summary: &Summary,
        wanted: Option<&Scope>,
    ) -> Result<Option<Self>, Failure> {
        let unreadable = || Ok(Some(Self { steps: None, receipts: Vec::new() }));
        // A list leaves out a long scope.
        let Some(scope) = summary.scope.as_ref().or(wanted) else { return unreadable() };
        let id = RecordId::new(scope.clone(), summary.key.clone());
        let record = match store.lookup(&id).await {
            Ok(Some(record)) if matches!(record.state, State::Abandoned { .. }) => record,
            Ok(_) => return Ok(None),
            Err(error) if error.is_damaged() => return unreadable(),
            Err(error) => return Err(error.into()),
        };
        let receipts = if store.keeps_receipts().await? { store.receipts(&id, record.token).await? } else { None };
        let receipts: Vec<_> = receipts.iter().flatten().map(|one| StoredStep::from_receipt(one).ok()).collect();
        let mut steps = record.decode_steps().ok();
        if let Some(steps) = &mut steps {
            steps.retain(|step| receipts.iter().flatten().all(|receipt| receipt.name() != step.name()));
        }
        let is_untouched = receipts.is_empty()
            && steps.as_ref().is_some_and(|steps| !steps.iter().any(StoredStep::may_have_taken_effect));
        Ok((!is_untouched).then_some(Self { steps, receipts }))
    }

    pub(crate) fn heading() -> String {
        format!("{:<WIDTH$} STEPS", output::heading())
    }

    pub(crate) fn row(&self, summary: &Summary) -> String {
        let name = |step: Option<&StoredStep>| match step {
            Some(step) if step.is_finished() => word(step.name()).to_string(),
            Some(step) => format!("{} (begun)", word(step.name())),
            None => "(encrypted or unreadable)".to_owned(),
        };
        let steps = self.steps.as_ref().map_or(vec![None], |steps| steps.iter().map(Some).collect());
        let mut names: Vec<_> = steps.into_iter().chain(self.receipts.iter().map(Option::as_ref)).map(name).collect();
        names.dedup();
        format!("{:<WIDTH$} {}", output::row(summary), names.join(", "))
    }

    pub(crate) fn document(&self, summary: &Summary) -> Value {
        let describe = |step: &StoredStep| json!({ "name": step.name(), "is_finished": step.is_finished() });
        let mut document = output::record(summary);
        document["steps"] = self.steps.as_ref().map_or(Value::Null, |steps| steps.iter().map(describe).collect());
        document["receipts"] = self.receipts.iter().map(|receipt| receipt.as_ref().map(describe)).collect();
        document
    }
}
