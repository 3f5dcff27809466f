//! Finds out why an abandoned record needs an operator, and describes its steps and commits.
//!
//! A record needs one if it is [blocked](../../../ARCHITECTURE.md#glossary) or "half done", which is the CLI's word for
//! partially completed or stuck. `stats` counts the results of [`Diagnosis::look_up`], and `list` prints them. `show`
//! shares the formats for steps.

use std::fmt::Write;

use serde_json::{Value, json};
use tower_idempotency::{
    StoredResponse,
    listing::{self, Entry, LookedUp, Outlook, Stage},
    store::{Filter, Inspect, Record, RecordId, State, StoredStep, Summary},
};

use crate::{failure::Failure, quote, records, summary};

/// The width of the columns that precede STEPS in the table of `list --half-done`.
const SUMMARY_WIDTH: usize = 112;

/// Why an abandoned record needs an operator. A stuck key without work can be both blocked and half done.
#[derive(Default)]
pub(crate) struct Diagnosis {
    /// The record's attempt ID, if the record has no work and its retries are rejected.
    pub(crate) blocked: Option<LookedUp>,
    /// The record's work, if that work is partially completed or the key is stuck.
    pub(crate) half_done: Option<HalfDone>,
}

/// The work of an interrupted run. In each field, `None` stands for what cannot be read.
#[derive(Default)]
pub(crate) struct HalfDone {
    /// The entries of the step list that have no receipt.
    steps: Option<Vec<StoredStep>>,
    receipts: Vec<Option<StoredStep>>,
    /// The steps and the receipts, merged into one list.
    entries: Option<Vec<Entry>>,
    /// The attempt at which the record was read, which may be later than the attempt in its summary.
    attempt_id: Option<LookedUp>,
    /// Whether a recovery function is responsible for the work.
    has_recovery: Option<bool>,
}

impl Diagnosis {
    /// Reads and diagnoses a record that was listed as abandoned with `filter`.
    ///
    /// The diagnosis is empty if a retry would simply run again, or if the record is no longer abandoned.
    pub(crate) async fn look_up(store: &dyn Inspect, summary: &Summary, filter: &Filter) -> Result<Self, Failure> {
        let Some(id) = records::listed_id(summary, filter) else { return Ok(Self::unreadable(summary)) };
        let record = match store.lookup(&id).await {
            Ok(Some(record)) if matches!(record.state, State::Abandoned { .. }) => record,
            Ok(_) => return Ok(Self::default()),
            Err(error) if error.is_damaged() => return Ok(Self::unreadable(summary)),
            Err(error) => return Err(error.into()),
        };

        let receipts = records::receipts_or_empty(store, &id, &record).await?;
        Ok(Self::of(&id, summary, &record, &receipts))
    }

    /// Diagnoses a record that cannot be read. It may have steps, so it counts as half done.
    fn unreadable(summary: &Summary) -> Self {
        let half_done = HalfDone { attempt_id: LookedUp::listed(summary), ..HalfDone::default() };
        Self { blocked: None, half_done: Some(half_done) }
    }

    /// Diagnoses an abandoned record that has been read, together with its receipts.
    fn of(id: &RecordId, summary: &Summary, record: &Record, stored_receipts: &[StoredResponse]) -> Self {
        let attempt_id = LookedUp::of(record);
        let stuck_reason = listing::stuck(summary);
        let entries = listing::entries(id, record, stored_receipts).ok();
        let has_work = match &entries {
            Some(entries) => entries.iter().any(|entry| !entry.stage.is_harmless()),
            // Even an encrypted step list shows whether it is empty.
            None => !listing::has_empty_list(record) || !stored_receipts.is_empty(),
        };

        let is_blocked = !has_work && listing::is_blocked(summary, record);
        let blocked = is_blocked.then_some(attempt_id);
        if !has_work && stuck_reason.is_none() {
            return Self { blocked, half_done: None };
        }

        // A record can name a recovery function that no service has. The recovery scan then marks it as `no-recovery`.
        let names_recovery = Outlook::of(id, record, stored_receipts, has_work).recovery;
        let has_recovery = names_recovery && stuck_reason != Some("no-recovery");

        let receipts: Vec<_> = stored_receipts.iter().map(|receipt| StoredStep::from_receipt(receipt).ok()).collect();
        let half_done = HalfDone {
            steps: steps_without_receipt(record, &receipts),
            receipts,
            has_recovery: entries.is_some().then_some(has_recovery),
            entries,
            attempt_id: Some(attempt_id),
        };
        Self { blocked, half_done: Some(half_done) }
    }
}

/// Decodes a record's step list, and leaves out the entries that one of the `receipts` already describes.
fn steps_without_receipt(record: &Record, receipts: &[Option<StoredStep>]) -> Option<Vec<StoredStep>> {
    let mut steps = record.decode_steps().ok()?;
    steps.retain(|step| receipts.iter().flatten().all(|receipt| receipt.name() != step.name()));
    Some(steps)
}

impl HalfDone {
    /// Returns the column headings of `list --half-done`.
    pub(crate) fn heading() -> String {
        format!("{:<SUMMARY_WIDTH$} STEPS", summary::heading())
    }

    /// Formats the record and its steps as a table row.
    pub(crate) fn row(&self, summary: &Summary) -> String {
        let steps = match &self.entries {
            Some(entries) => entries.iter().map(describe_entry).collect::<Vec<_>>().join(", "),
            None => "(encrypted or unreadable)".to_owned(),
        };
        format!("{:<SUMMARY_WIDTH$} {steps}", summary::row(summary, self.attempt_id))
    }

    /// Formats the record and its steps as a JSON object.
    pub(crate) fn document(&self, summary: &Summary) -> Value {
        let mut document = summary::document(summary, self.attempt_id);
        document["steps"] = match &self.steps {
            Some(steps) => steps.iter().map(step_document).collect(),
            None => Value::Null,
        };
        document["receipts"] = self.receipts.iter().map(|receipt| receipt.as_ref().map(step_document)).collect();
        document["unfinished"] = entries_at_stage(self.entries.as_deref(), Stage::InDoubt);
        document["settled"] = entries_at_stage(self.entries.as_deref(), Stage::Settled);
        document["has_recovery"] = self.has_recovery.into();
        document
    }
}

/// Formats an entry for the STEPS column: its name, and a note unless it is a finished step or a commit.
fn describe_entry(entry: &Entry) -> String {
    let name = quote::word(&entry.name);
    match entry.stage {
        Stage::Finished | Stage::Committed => name,
        Stage::InDoubt => match start_time(entry) {
            Some(time) => format!("{name} (begun {time}, key {})", entry.key),
            None => format!("{name} (begun, key {})", entry.key),
        },
        Stage::Decided => format!("{name} (decided)"),
        Stage::NotCommitted => format!("{name} (not committed)"),
        Stage::Unsent => format!("{name} (not sent)"),
        Stage::Settled => format!("{name} (settled)"),
        Stage::Retracted => format!("{name} (retracted)"),
    }
}

/// Formats a step or a receipt as a JSON object, without its result.
pub(crate) fn step_document(step: &StoredStep) -> Value {
    json!({ "name": step.name(), "is_finished": step.is_finished() })
}

/// Returns a JSON array of the entries at one stage, with the keys by which an operator finds them at a gateway.
///
/// Returns `null` if the entries cannot be read.
pub(crate) fn entries_at_stage(entries: Option<&[Entry]>, stage: Stage) -> Value {
    let Some(entries) = entries else { return Value::Null };
    entries.iter().filter(|entry| entry.stage == stage).map(entry_document).collect()
}

fn entry_document(entry: &Entry) -> Value {
    json!({ "name": entry.name, "began": start_time(entry), "key": entry.key, "stable_key": entry.stable_key })
}

/// Returns a step's start time in UTC, in RFC 3339 format, if the record has that time.
pub(crate) fn start_time(entry: &Entry) -> Option<String> {
    let time = humantime::format_rfc3339_seconds(entry.began?);

    // A damaged record may have a time outside the range of the format, for which `to_string` would panic.
    let mut text = String::new();
    write!(text, "{time}").ok()?;
    Some(text)
}
