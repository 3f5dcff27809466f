//! The `show` command, which prints one [record](../../../ARCHITECTURE.md#glossary) with its steps and its response.
//!
//! The output has one of three forms: labelled lines, a JSON object (`--json`), or only the response's body (`--body`).
//! Bodies and the results of steps may contain personal data, so they are printed only with `--body`.

use std::io;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use serde_json::{Value, json};
use tower_idempotency::{
    StoredResponse,
    listing::{self, Entry, LookedUp, Stage},
    store::{Record, RecordId, State, StoredStep},
};

use crate::{
    failure::Failure,
    half_done,
    options::{Options, ShowArgs},
    output::{Output, format_duration, seconds},
    quote,
    raw_json::RawJson,
    records, store,
};

/// The header that the layer stores with the response to a form. No client gets it.
const INTERNAL_FORM_HEADER: &str = "idempotent-form";

/// Everything that `show` has read about one key.
struct RecordView {
    id: RecordId,
    record: Record,
    receipts: Vec<StoredResponse>,
    /// The record's steps and receipts in one list, or `None` if any of them is encrypted or damaged.
    entries: Option<Vec<Entry>>,
    /// Whether the JSON object includes the response's body and the results of steps.
    with_body: bool,
}

/// Reads one record, and prints it in the form that the flags ask for.
pub(crate) async fn show(options: &Options, args: &ShowArgs, output: &mut Output) -> Result<(), Failure> {
    let id = args.key.record_id();
    let store = store::open(options).await?.store;
    let record = records::find(&*store, &id).await?;
    let receipts = records::receipts(&*store, &id, &record).await?;
    let entries = listing::entries(&id, &record, &receipts).ok();
    let view = RecordView { id, record, receipts, entries, with_body: args.body };

    if output.is_json() {
        output.print_json(&view.document())?;
    } else if args.body {
        output.print_body(&readable_body(&view.record)?)?;
    } else {
        view.print_text(output)?;
    }
    Ok(())
}

fn readable_body(record: &Record) -> Result<Bytes, Failure> {
    if let State::Completed(stored) = &record.state
        && let Some(response) = stored.to_response()
    {
        return Ok(response.into_body());
    }
    Err(Failure::Unchanged("the record has no response with a readable body".to_owned()))
}

impl RecordView {
    /// Prints the record as labelled lines.
    fn print_text(&self, output: &mut Output) -> io::Result<()> {
        let Self { id, record, .. } = self;
        print_field(output, "key", &quote::key(id.key()))?;
        print_field(output, "scope", &quote::scope(Some(id.scope())))?;
        print_field(output, "logged as", &format!("{} (idempotency.key_hash)", id.key_hash()))?;
        print_field(output, "attempt", &record.attempt.to_string())?;
        if !matches!(record.state, State::InFlight { .. }) {
            let hint = format!("--attempt {} makes a command fail if your lookup is outdated", LookedUp::of(record));
            print_field(output, "lookup", &hint)?;
        }
        print_field(output, "status", &describe_state(&record.state))?;

        if let Some(entries) = &self.entries {
            for entry in entries {
                print_entry(output, entry)?;
            }
        } else {
            self.print_unreadable_work(output)?;
        }

        if let State::Completed(response) = &record.state {
            print_response(output, response)?;
        }
        Ok(())
    }

    /// Prints what is still known about the work if its step list or one of its receipts cannot be read.
    fn print_unreadable_work(&self, output: &mut Output) -> io::Result<()> {
        for receipt in &self.receipts {
            let text = match StoredStep::from_receipt(receipt) {
                Ok(commit) => format!("{}: committed", quote::word(commit.name())),
                Err(_) => "committed, but encrypted or damaged (the right --encryption-key decrypts it)".to_owned(),
            };
            print_field(output, "receipt", &text)?;
        }

        if let Some(steps) = &self.record.steps {
            let is_encrypted = steps.is_sealed() || self.receipts.iter().any(StoredResponse::is_sealed);
            let text = if is_encrypted { "encrypted (the right --encryption-key decrypts them)" } else { "damaged" };
            print_field(output, "steps", text)?;
        }
        Ok(())
    }

    /// Formats the record as a JSON object, in which `null` stands for steps or a receipt that cannot be read.
    fn document(&self) -> RawJson {
        let mut document = RawJson::from(self.state_document());
        let has_step_list = self.record.steps.is_some();
        let has_receipts = !self.receipts.is_empty();

        if has_step_list {
            let steps = match self.record.decode_steps() {
                Ok(steps) => RawJson::array(steps.iter().map(|step| self.step_document(step))),
                Err(_) => RawJson::null(),
            };
            document.append("steps", &steps);
        }
        if has_receipts {
            let receipts = self.receipts.iter().map(|receipt| match StoredStep::from_receipt(receipt) {
                Ok(commit) => self.step_document(&commit),
                Err(_) => RawJson::null(),
            });
            document.append("receipts", &RawJson::array(receipts));
        }
        if has_step_list || has_receipts {
            let unfinished = half_done::entries_at_stage(self.entries.as_deref(), Stage::InDoubt);
            document.append("unfinished", &unfinished.into());
        }
        document
    }

    /// Formats the record's ID and state as a JSON object, without the steps.
    fn state_document(&self) -> Value {
        let Self { id, record, .. } = self;
        let mut document = json!({
            "scope": id.scope().as_str(),
            "key": id.key().as_str(),
            "key_hash": id.key_hash(),
            "attempt": record.attempt,
        });

        match &record.state {
            State::InFlight { lease_left } => {
                document["status"] = "in-flight".into();
                document["lease_left_seconds"] = seconds(*lease_left);
            }
            State::Abandoned { since } => {
                document["status"] = "abandoned".into();
                document["attempt_id"] = LookedUp::of(record).to_string().into();
                document["abandoned_for_seconds"] = seconds(*since);
            }
            State::Completed(response) => {
                document["status"] = "completed".into();
                document["attempt_id"] = LookedUp::of(record).to_string().into();
                document["response"] = self.response_document(response);
            }
        }
        document
    }

    fn response_document(&self, stored: &StoredResponse) -> Value {
        let mut document = json!({
            "status": stored.status().as_u16(),
            "is_replayable": stored.is_replayable(),
            "is_encrypted": stored.is_sealed(),
        });

        let Some(response) = decode_as_sent(stored) else { return document };
        document["headers"] = header_pairs(response.headers());
        document["body_bytes"] = response.body().len().into();

        if self.with_body {
            match str::from_utf8(response.body()) {
                Ok(text) => document["body"] = text.into(),
                Err(_) => document["body_base64"] = BASE64_STANDARD.encode(response.body()).into(),
            }
        }
        document
    }

    fn step_document(&self, step: &StoredStep) -> RawJson {
        let mut document = RawJson::from(half_done::step_document(step));
        if self.with_body
            && let Some(result) = step.result().and_then(RawJson::parse)
        {
            document.append("result", &result);
        }
        document
    }
}

fn print_field(output: &mut Output, label: &str, value: &str) -> io::Result<()> {
    output.print_line(&format!("{label:<9} {value}"))
}

fn describe_state(state: &State) -> String {
    match state {
        State::InFlight { lease_left } => {
            let lease_left = format_duration(*lease_left);
            format!("in-flight: the request is running; if its process died, its lease ends in {lease_left}")
        }
        State::Abandoned { since } => {
            format!("abandoned {} ago: the run was interrupted and may have taken effect", format_duration(*since))
        }
        State::Completed(_) => "completed".to_owned(),
    }
}

/// Prints a decision, a step or a commit.
fn print_entry(output: &mut Output, entry: &Entry) -> io::Result<()> {
    let (label, stage) = match entry.stage {
        Stage::Decided => ("decision", "finished"),
        Stage::Committed => ("receipt", "committed"),
        Stage::NotCommitted => ("call", "not committed, so it has had no effect"),
        Stage::Finished => ("step", "finished"),
        Stage::InDoubt => ("step", "may have taken effect"),
        Stage::Unsent => ("step", "not sent"),
        Stage::Settled => ("step", "settled; if an attempt has run since then, this result has the wrong type"),
        Stage::Retracted => ("step", "retracted, so the next attempt calls it again"),
    };
    let mut text = format!("{}: {stage}", quote::word(&entry.name));
    if entry.is_void {
        text.push_str(", but its result is void, so every call of it fails");
    }
    print_field(output, label, &text)?;

    // The operator needs the time and the keys to look an unfinished step up at its gateway.
    if entry.stage == Stage::InDoubt {
        if let Some(time) = half_done::start_time(entry) {
            print_field(output, "  began", &time)?;
        }
        let keys = format!("{} (for its gateway; `stable_key` gives {})", entry.key, entry.stable_key);
        print_field(output, "  key", &keys)?;
    }
    Ok(())
}

/// Prints a response's status and headers, and the size of its body.
fn print_response(output: &mut Output, stored: &StoredResponse) -> io::Result<()> {
    let note = if stored.is_sealed() {
        ", encrypted (--encryption-key decrypts it)"
    } else if !stored.is_replayable() {
        ", only the status is stored: retries get 409 (not-replayable)"
    } else {
        ""
    };
    print_field(output, "response", &format!("{}{note}", stored.status()))?;

    let Some(response) = decode_as_sent(stored) else { return Ok(()) };
    for (name, value) in response.headers() {
        let header = format!("{}: {}", quote::word(name.as_str()), quote::word(&header_text(value)));
        print_field(output, "header", &header)?;
    }
    print_field(output, "body", &format!("{} bytes (--body prints them)", response.body().len()))
}

/// Decodes a response as a client gets it. Returns `None` if it is encrypted, or if only its status is stored.
fn decode_as_sent(stored: &StoredResponse) -> Option<Response<Bytes>> {
    let mut response = stored.to_response()?;
    response.headers_mut().remove(INTERNAL_FORM_HEADER);
    Some(response)
}

/// Formats headers as a JSON array of pairs. An object would not do, because a name can occur more than once.
fn header_pairs(headers: &HeaderMap) -> Value {
    headers.iter().map(|(name, value)| json!([name.as_str(), header_text(value)])).collect()
}

fn header_text(value: &HeaderValue) -> String {
    if value.is_sensitive() {
        return "(sensitive)".to_owned();
    }
    String::from_utf8_lossy(value.as_bytes()).into_owned()
}
