//! Writes and reads the *step list*, in which a request saves its progress for its retries.
//!
//! A *step* is a named call in a handler, such as a charge. The list has the form of an HTTP response, so a store saves
//! it like one. This is the list of a request that has charged a card, and has then started to send an email:
//!
//! ```text
//! steps-version: 0000000003
//! content-type: text/plain; charset=utf-8
//! steps-within: -,-
//! steps-notes: ,1767225600000
//!
//! "charge" 0 "ch_1"
//! "email"
//! ```
//!
//! Each line of the body is a step's name as a JSON string. A finished step continues with its position in the order of
//! finishing, and with its result as JSON if that was stored. A leading space marks a step that a retry may omit.
//!
//! `steps-within` and `steps-notes` have one comma-separated entry for each line, **matched by position**. The first
//! names the step that encloses this one, or has `-`. The second has the step's flags as letters, and its start time.
//! Existing records have this format, and [`steps`](super) lists all of its parts.
//!
//! A *receipt*, the row that proves that one of the request's transactions has committed, has the same format.

use std::{str::Split, sync::Arc};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::{Flags, StoredStep};
use crate::{
    fingerprint::Digest,
    response::{Encoder, StoredResponse, version},
    store::{StoreError, Token, diagnosed},
};

static WITHIN: HeaderName = HeaderName::from_static("steps-within");
static NOTES: HeaderName = HeaderName::from_static("steps-notes");
/// The header with the [`Owner`]. It is part of the list and of each receipt, so that storing it needs no extra write.
static OWNER: HeaderName = HeaderName::from_static("steps-owner");
/// The header with which an operator allows an interrupted request to continue.
pub(super) static RESUME: HeaderName = HeaderName::from_static("steps-resume");

/// The body of a list without steps, which is one line with an empty name. Such a list shows that a request has begun
/// its transaction, or only carries a header.
const NO_STEPS: &str = r#""""#;

/// A step list that is being built.
///
/// A request saves its whole list after each change. To avoid encoding every step each time, it keeps this value,
/// [truncates](Self::truncate) it at the first changed step, and pushes the steps from there on.
#[derive(Debug, Default)]
pub(crate) struct List {
    /// The body, with one line for each step.
    lines: String,
    /// The value of `steps-within`.
    within: String,
    /// The value of `steps-notes`.
    notes: String,
    /// Whether any step has a note. Otherwise `notes` has only separators, and its header is omitted.
    has_notes: bool,
    /// For each step, the state of the list before that step was added.
    checkpoints: Vec<Checkpoint>,
}

/// An earlier state of a [`List`], to which [`List::truncate`] can return.
#[derive(Debug, Clone, Copy)]
struct Checkpoint {
    lines_len: usize,
    within_len: usize,
    notes_len: usize,
    has_notes: bool,
}

/// Identifies the *recovery function*, which finishes or undoes the request if it is interrupted and nobody retries.
#[derive(Debug, Clone)]
pub(crate) struct Owner {
    /// The hash of the function's name, as hexadecimal digits.
    pub(crate) name: Arc<str>,
    /// Whether only that function may continue the request. It may have started a refund, after which a retry must not
    /// book the order.
    pub(crate) is_recovering: bool,
}

impl List {
    /// Adds a step at the end.
    pub(crate) fn push(&mut self, step: &StoredStep) {
        let is_first = self.checkpoints.is_empty();
        self.checkpoints.push(Checkpoint {
            lines_len: self.lines.len(),
            within_len: self.within.len(),
            notes_len: self.notes.len(),
            has_notes: self.has_notes,
        });
        if !is_first {
            self.lines.push('\n');
            self.within.push(',');
            self.notes.push(',');
        }

        self.lines.push_str(&step.line());

        self.within.push_str(&step.within);
        if step.is_void {
            self.within.push('!');
        }

        let note = step.note();
        if !note.is_empty() {
            self.notes.push_str(&note);
            self.has_notes = true;
        }
    }

    /// Keeps the first `len` steps, and removes the rest.
    pub(crate) fn truncate(&mut self, len: usize) {
        let Some(&checkpoint) = self.checkpoints.get(len) else { return };
        self.lines.truncate(checkpoint.lines_len);
        self.within.truncate(checkpoint.within_len);
        self.notes.truncate(checkpoint.notes_len);
        self.has_notes = checkpoint.has_notes;
        self.checkpoints.truncate(len);
    }

    /// Encodes the list for a store. A list with a version cannot replace one with a higher version.
    pub(crate) fn encode(&self, version: Option<u32>, owner: Option<&Owner>) -> StoredResponse {
        let mut headers = HeaderMap::new();
        // The version has to be the first header, because stores read it at a fixed offset.
        if let Some(version) = version {
            let (name, value) = version::header(version);
            headers.insert(name, value);
        }
        self.encode_with_headers(headers, owner)
    }

    /// Encodes the list for an operator who has changed it, and who holds the record with this token.
    ///
    /// A store ignores a list whose version is lower than the stored one. Versions are derived from the progress in the
    /// list, which an operator can take back. So this list has no version, and replaces any other.
    pub(crate) fn encode_resumed(&self, token: Token, owner: Option<&Owner>) -> StoredResponse {
        let mut headers = HeaderMap::new();
        headers.insert(&RESUME, token_hash(token));
        self.encode_with_headers(headers, owner)
    }

    /// Encodes the list, whose own headers follow the given ones.
    fn encode_with_headers(&self, mut headers: HeaderMap, owner: Option<&Owner>) -> StoredResponse {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        let within = HeaderValue::from_str(&self.within).expect("it was a header, or has only digits");
        headers.insert(&WITHIN, within);
        if self.has_notes {
            let notes = HeaderValue::from_str(&self.notes).expect("it has only letters and digits");
            headers.insert(&NOTES, notes);
        }
        if let Some(owner) = owner {
            headers.insert(&OWNER, owner.header_value());
        }

        let body = if self.checkpoints.is_empty() { NO_STEPS } else { &self.lines };
        assemble(&headers, body.as_bytes())
    }
}

/// Encodes the steps of a receipt.
pub(crate) fn encode<'a>(steps: impl Iterator<Item = &'a StoredStep>, owner: Option<&Owner>) -> StoredResponse {
    let mut list = List::default();
    for step in steps {
        list.push(step);
    }
    list.encode(None, owner)
}

/// Decodes a step list or a receipt. One that is encrypted or malformed counts as a damaged record.
pub(crate) fn decode(stored: &StoredResponse) -> Result<Vec<StoredStep>, StoreError> {
    if stored.is_sealed() {
        return Err(StoreError::damaged(diagnosed(
            "the record's steps are encrypted with a key that this process does not have",
        )));
    }
    let (list, _trailers) = stored.decode();
    let malformed = || StoreError::damaged("the record's steps cannot be read");

    let body = str::from_utf8(list.body()).map_err(|_| malformed())?;
    let mut within_entries = header_entries(list.headers(), &WITHIN);
    let mut notes = header_entries(list.headers(), &NOTES);

    let mut steps = Vec::new();
    for line in body.split('\n') {
        // A list may lack either header.
        let within = within_entries.next().unwrap_or_default();
        let note = notes.next().unwrap_or_default();
        let step = StoredStep::parse(line, within, note).ok_or_else(malformed)?;

        // An empty name is the placeholder of a list without steps.
        if !step.name.is_empty() {
            steps.push(step);
        }
    }
    Ok(steps)
}

impl StoredStep {
    /// Parses a step from its line and its entries in `steps-within` and `steps-notes`. Returns `None` if the line is
    /// malformed.
    fn parse(line: &str, within: &str, note: &str) -> Option<Self> {
        // The name may contain spaces, so only a JSON parser can find its end.
        let mut json_strings = serde_json::Deserializer::from_str(line).into_iter::<String>();
        let name = json_strings.next()?.ok()?;
        let after_name = line[json_strings.byte_offset()..].trim_start();

        let (order, result) = match after_name.split_once(' ') {
            Some((order, result)) => (order, Some(result)),
            None => (after_name, None),
        };
        let order = if order.is_empty() { None } else { Some(order.parse().ok()?) };
        let start_time = note.trim_start_matches(|letter: char| letter.is_ascii_lowercase());

        Some(Self {
            name,
            order,
            result: result.map(str::to_owned),
            is_item: line.starts_with(' '),
            within: within.trim_end_matches('!').to_owned(),
            is_void: within.ends_with('!'),
            flags: Flags::from_note(note),
            begun_at: start_time.parse().ok(),
        })
    }

    /// Returns the step's line in the body of a list.
    fn line(&self) -> String {
        let indent = if self.is_item { " " } else { "" };
        let name = serde_json::Value::from(self.name.as_str());
        match (self.order, &self.result) {
            (None, _) => format!("{indent}{name}"),
            (Some(order), None) => format!("{indent}{name} {order}"),
            (Some(order), Some(result)) => {
                // A line break would end the step's line. In JSON, it is only whitespace.
                let result = result.replace(['\n', '\r'], " ");
                format!("{indent}{name} {order} {result}")
            }
        }
    }

    /// Returns the step's entry in `steps-notes`: the letters of its flags, followed by its start time.
    fn note(&self) -> String {
        let mut note: String = self.flags.letters().collect();
        if let Some(begun_at) = self.begun_at {
            note.push_str(&begun_at.to_string());
        }
        note
    }
}

impl Owner {
    /// Reads the owner from a step list or a receipt. Returns `None` if it names none, or is encrypted.
    pub(crate) fn of(steps: &StoredResponse) -> Option<Self> {
        let value = read_header(steps, &OWNER)?;
        let value = value.to_str().ok()?;
        Some(Self { name: value.trim_end_matches('!').into(), is_recovering: value.ends_with('!') })
    }

    /// Returns the value of `steps-owner`.
    fn header_value(&self) -> HeaderValue {
        let suffix = if self.is_recovering { "!" } else { "" };
        format!("{}{suffix}", self.name).try_into().expect("it has only digits")
    }
}

/// Returns whether the operator who held the record with this token has written this step list. The next request that
/// takes the record gives it a new token, which ends the operator's permission.
pub(crate) fn is_resumed(steps: &StoredResponse, token: Token) -> bool {
    read_header(steps, &RESUME).is_some_and(|hash| hash == token_hash(token))
}

/// Returns the hash by which a header names a token, which is the unique value of one owner of the record.
pub(super) fn token_hash(token: Token) -> HeaderValue {
    Digest::of(token.as_uuid().as_bytes()).digits(32).try_into().expect("it has only digits")
}

/// Puts the headers and the body of a step list into the form that a store saves.
pub(super) fn assemble(headers: &HeaderMap, body: &[u8]) -> StoredResponse {
    let keep_every_header = |_: &HeaderName| true;
    let mut encoder = Encoder::new(StatusCode::OK, headers, keep_every_header, body.len());
    encoder.push(body);
    encoder.finish(None, keep_every_header)
}

/// Returns a header of a step list, or `None` if the list lacks that header or is encrypted.
pub(super) fn read_header(steps: &StoredResponse, name: &HeaderName) -> Option<HeaderValue> {
    if steps.is_sealed() {
        return None;
    }
    let (list, _trailers) = steps.decode();
    list.headers().get(name).cloned()
}

/// Splits a header that has one entry for each step. A missing header counts as empty.
fn header_entries<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Split<'a, char> {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default().split(',')
}
