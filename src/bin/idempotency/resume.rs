//! The commands `settle-step`, `retract-step` and `resume`, which let
//! [interrupted](../../../ARCHITECTURE.md#glossary) work continue.
//!
//! Each command describes a [`Change`] and a question for the operator. [`run`] then checks the change against the
//! record, asks that question, and makes the change. The handler itself runs later, in a retry or a recovery.

use serde_json::{Value, json};
use tower_idempotency::{IdempotencyLayer, listing, store::RecordId};

use crate::{
    change::{Change, CheckedChange, SecondResult},
    confirm::confirm,
    encryption_check,
    failure::Failure,
    interrupt,
    options::{Options, ResumeArgs, SettleStepArgs, StepArgs},
    output::{Output, print_error},
    quote, records, response, store,
};

/// Records the result of an unfinished step, so that the next attempt does not call that step.
pub(crate) async fn settle_step(options: &Options, args: &SettleStepArgs, output: &mut Output) -> Result<(), Failure> {
    let result = response::read_step_result(&args.result)?;
    let question = format!(
        "The step {} gets this result of {} bytes, and is never called again. Is this its true result?",
        quote::word(&args.step.name),
        result.get().len()
    );
    let change = Change::SettleStep { step: args.step.name.clone(), result };
    run(options, &args.step.target, &change, &question, output).await
}

/// Records that an unfinished step had no side effect, so that the next attempt calls it again.
pub(crate) async fn retract_step(options: &Options, args: &StepArgs, output: &mut Output) -> Result<(), Failure> {
    let question = format!(
        "The step {} will be called again, so it may take effect twice if your lookup is wrong. A gateway that has \
         stored an error for its key repeats that error. Are you sure that the step never took effect, and no \
         longer can?",
        quote::word(&args.name)
    );
    let change = Change::RetractStep { step: args.name.clone() };
    run(options, &args.target, &change, &question, output).await
}

/// Lets the next attempt of a key run, without changing any of its steps.
pub(crate) async fn resume(options: &Options, args: &ResumeArgs, output: &mut Output) -> Result<(), Failure> {
    let question = "The next attempt repeats what the handler does outside of steps and commits. Is that safe?";
    run(options, args, &Change::Resume, question, output).await
}

/// Checks a change, asks the operator the `question`, makes the change, and prints what will continue the work.
async fn run(
    options: &Options,
    args: &ResumeArgs,
    change: &Change,
    question: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let id = args.key.record_id();
    let backend = store::open(options).await?;
    let store = &*backend.store;
    let record = records::find(store, &id).await?;
    records::expect_abandoned(&id, &record)?;
    encryption_check::check_record(&backend, &id).await?;

    let mut checked = CheckedChange::new(store, &id, &record, change, args.attempt, SecondResult::Correction).await?;
    let summary = records::summary(store, &id).await?;
    checked.account_for_stuck_mark(summary.as_ref().and_then(listing::stuck));

    let warnings: String = checked.warnings.iter().map(|warning| format!("Warning: {warning}. ")).collect();
    confirm(options, &format!("{warnings}{question}"))?;

    interrupt::defer()?;
    records::expect_unchanged(store, &id, &record).await?;
    let message = checked.perform(&IdempotencyLayer::new(backend.store)).await?;

    // The question and the JSON document both include the warnings, so they are printed only if neither appears.
    if options.yes && !output.is_json() {
        for warning in &checked.warnings {
            print_error(format_args!("warning: {warning}"));
        }
    }
    Ok(output.print(&message, &document(&id, change, &checked))?)
}

/// Describes a change that has been made, for `--json`.
fn document(id: &RecordId, change: &Change, checked: &CheckedChange<'_>) -> Value {
    let outcome = match change {
        Change::SettleStep { .. } => "settled-step",
        Change::RetractStep { .. } => "retracted-step",
        Change::Resume => "resumed",
    };

    let mut continued_by = Vec::new();
    if checked.outlook.retry {
        continued_by.push("retry");
    }
    if checked.outlook.recovery {
        continued_by.push("recovery");
    }

    json!({
        "scope": id.scope().as_str(),
        "key": id.key().as_str(),
        "outcome": outcome,
        "unfinished": checked.unfinished,
        "warnings": checked.warnings,
        "continued_by": continued_by,
    })
}
