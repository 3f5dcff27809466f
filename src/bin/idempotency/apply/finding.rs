//! Parses one line of the input of `apply`: an object that `list --json` has printed, with an added action.
//!
//! ```json
//! {"scope":"","key":"order-7","attempt_id":"1-5f0c2a9e","action":"settle-step","step":"charge","result":"ch_1"}
//! ```
//!
//! A wrong finding can charge a customer twice, so a field that is unknown, repeated or contradictory makes the line
//! invalid. Each error is the message that the operator gets for the line.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Response, StatusCode, header::CONTENT_TYPE};
use serde_json::value::RawValue;
use tower_idempotency::{
    IdempotencyKey, Scope,
    listing::{self, LookedUp},
    store::RecordId,
};

use crate::{
    change::Change,
    options,
    raw_json::{self, Member},
    response::{self, APPLICATION_JSON},
};

/// The fields that say what to do, and with which attempt.
const USED_FIELDS: [&str; 12] = [
    "scope",
    "key",
    "attempt",
    "attempt_id",
    "action",
    "step",
    "result",
    "response",
    "erase_steps",
    "status",
    "stuck",
    "unfinished",
];

/// The other fields that `list` prints for an abandoned key or a stored server error.
const OTHER_LISTED_FIELDS: [&str; 10] = [
    "key_hash",
    "age_seconds",
    "expires_in_seconds",
    "abandoned_for_seconds",
    "steps",
    "receipts",
    "settled",
    "has_recovery",
    "response_status",
    "response_bytes",
];

/// How many characters of an unknown field's name an error quotes.
const MAX_QUOTED_NAME: usize = 40;

pub(super) const ONE_OBJECT_PER_LINE: &str =
    "write one JSON object per line, as `jq -c .` does, or `jq -c '.[]'` for an array";
const NOT_AN_OBJECT: &str = "the line is not one JSON object";
const MALFORMED_RESPONSE: &str = r#"`response` must look like {"status":201,"headers":["name: value"],"body":"text"}"#;
const TOO_MANY_HEADERS: &str = "`response` has too many headers";

/// What an operator has found out about one attempt of a key.
pub(super) struct Finding {
    pub(super) id: RecordId,
    /// The attempt that the operator has looked up.
    pub(super) looked_up: LookedUp,
    pub(super) action: Action,
    /// Whether the action may erase the key's steps, as with `--erase-steps`.
    pub(super) erase_steps: bool,
    /// Why the key was stuck when it was listed, if it was.
    pub(super) stuck_reason: Option<String>,
}

/// What a finding does to its key.
pub(super) enum Action {
    /// Lets the work continue.
    Change(Change),
    /// Stores this final response.
    Settle(Response<Bytes>),
    /// Removes the record.
    Release,
}

/// The fields of one line. Their values stay JSON text, so the numbers in a result are exact.
struct Fields<'a>(BTreeMap<String, &'a RawValue>);

impl Finding {
    /// Parses a line without leading whitespace.
    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let fields = Fields::parse(line)?;
        let id = fields.record_id()?;
        fields.check_listed_status()?;

        Ok(Self {
            id,
            looked_up: fields.attempt_id()?,
            erase_steps: fields.erase_steps()?,
            action: fields.action()?,
            // `list` prints `null` for a key that is not stuck, so a value that is no string is not an error.
            stuck_reason: fields.string("stuck").unwrap_or(None),
        })
    }

    /// Rejects a step's result that stands for a missing value, as `settle-step` does.
    pub(super) fn check_result(&self) -> Result<(), String> {
        match &self.action {
            Action::Change(Change::SettleStep { result, .. }) => response::check_result(result.get()),
            _ => Ok(()),
        }
    }
}

impl<'a> Fields<'a> {
    /// Splits a line into its fields. Deserializing it into a map would hide a repeated field.
    fn parse(line: &'a str) -> Result<Self, String> {
        if let Err(error) = serde_json::from_str::<&RawValue>(line) {
            return Err(format!("{NOT_AN_OBJECT} (column {})", error.column()));
        }
        let members = raw_json::members(line).ok_or_else(|| format!("{NOT_AN_OBJECT}; {ONE_OBJECT_PER_LINE}"))?;

        let mut fields = BTreeMap::new();
        for Member { name, value } in members {
            let name = name.ok_or(NOT_AN_OBJECT)?;
            let is_known = USED_FIELDS.contains(&name.as_str()) || OTHER_LISTED_FIELDS.contains(&name.as_str());
            if !is_known {
                let name: String = name.chars().take(MAX_QUOTED_NAME).collect();
                return Err(format!("unknown field {name:?}; add only `action`, `step`, `result` and `response`"));
            }
            if fields.contains_key(&name) {
                return Err(format!("`{name}` occurs twice"));
            }
            fields.insert(name, value);
        }
        Ok(Self(fields))
    }

    fn record_id(&self) -> Result<RecordId, String> {
        let key = self.required_string("key")?;
        let key = IdempotencyKey::from_stored(&key).map_err(|error| format!("`key` is invalid: {error}"))?;
        let scope = Scope::new(self.required_string("scope")?);
        Ok(RecordId::new(scope, key))
    }

    /// Fails if the line shows that its key was neither abandoned nor completed with a server error.
    fn check_listed_status(&self) -> Result<(), String> {
        let Some(status) = self.string("status")? else { return Ok(()) };
        let response_status = self.get("response_status").and_then(|json| json.get().parse::<StatusCode>().ok());
        if status == "abandoned" || response_status.is_some_and(listing::is_server_error) {
            return Ok(());
        }
        Err("the key was not abandoned when it was listed, and had no server error; list it and look it up again"
            .to_owned())
    }

    /// Reads the attempt ID, and checks that the optional attempt number agrees with it.
    fn attempt_id(&self) -> Result<LookedUp, String> {
        let text = self.string("attempt_id")?.ok_or("`attempt_id` is missing; copy it from `list --json`")?;
        // A released key starts again as attempt 1, so with only a number, a repeated file could affect its next run.
        let attempt_id = match text.parse::<LookedUp>() {
            Ok(attempt_id) if attempt_id.is_exact() => attempt_id,
            _ => return Err("`attempt_id` is invalid; copy it from `list --json`".to_owned()),
        };

        if let Some(json) = self.get("attempt") {
            let attempt: u32 = json.get().parse().map_err(|_| "`attempt` must be a number")?;
            if attempt != attempt_id.attempt {
                return Err("`attempt` and `attempt_id` name different attempts".to_owned());
            }
        }
        Ok(attempt_id)
    }

    fn erase_steps(&self) -> Result<bool, String> {
        let Some(json) = self.get("erase_steps") else { return Ok(false) };
        json.get().parse().map_err(|_| "`erase_steps` must be true or false".to_owned())
    }

    /// Reads the action, and checks that the line has exactly the fields that this action takes.
    fn action(&self) -> Result<Action, String> {
        let action = self.required_string("action")?;
        let needs_response = action == "settle";
        if self.has("response") != needs_response {
            return Err("settle needs a `response`, and no other action takes one".to_owned());
        }

        if !matches!(action.as_str(), "settle" | "release") {
            return self.change(&action).map(Action::Change);
        }
        if self.has("step") || self.has("result") {
            return Err(format!("{action} takes no `step` and no `result`"));
        }

        // The first check has shown that "settle" has a response, and that "release" has none.
        match self.get("response") {
            Some(json) => parse_response(json).map(Action::Settle),
            None => Ok(Action::Release),
        }
    }

    /// Reads an action other than "settle" and "release".
    fn change(&self, action: &str) -> Result<Change, String> {
        if self.erase_steps()? {
            return Err("only settle and release take `erase_steps`".to_owned());
        }

        match action {
            "settle-step" => {
                let result = self.get("result").ok_or("settle-step needs a `result`; write null for no value")?;
                Ok(Change::SettleStep { step: self.step()?, result: result.to_owned() })
            }
            "retract-step" | "resume" if self.has("result") => Err(format!("{action} takes no `result`")),
            "retract-step" => Ok(Change::RetractStep { step: self.step()? }),
            "resume" if self.has("step") => Err("resume takes no `step`".to_owned()),
            "resume" => Ok(Change::Resume),
            _ => Err("`action` must be settle-step, retract-step, resume, settle or release".to_owned()),
        }
    }

    /// Returns the name of the step that the action is about: the field `step`, or else the only unfinished step.
    fn step(&self) -> Result<String, String> {
        if let Some(step) = self.string("step")? {
            return Ok(step);
        }
        self.only_unfinished_step().ok_or_else(|| "`step` is required unless `unfinished` has exactly one".to_owned())
    }

    /// Returns the name of the key's unfinished step, if the listing has shown exactly one.
    fn only_unfinished_step(&self) -> Option<String> {
        let unfinished = self.get("unfinished")?;
        let [step]: [&RawValue; 1] = serde_json::from_str(unfinished.get()).ok()?;
        let mut members = raw_json::members(step.get())?;
        let step_name = members.find(|member| member.name.as_deref() == Some("name"))?;
        serde_json::from_str(step_name.value.get()).ok()
    }

    fn required_string(&self, name: &str) -> Result<String, String> {
        self.string(name)?.ok_or_else(|| format!("`{name}` is missing"))
    }

    /// Returns the value of an optional field, and fails if that value is not a string.
    fn string(&self, name: &str) -> Result<Option<String>, String> {
        let Some(json) = self.get(name) else { return Ok(None) };
        let text: String = serde_json::from_str(json.get()).map_err(|_| format!("`{name}` must be a string"))?;
        Ok(Some(text))
    }

    fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.get(name).copied()
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}

/// Parses the `response` of a finding that settles a key.
fn parse_response(json: &RawValue) -> Result<Response<Bytes>, String> {
    let mut status = None;
    let mut headers = None;
    let mut body = None;
    for Member { name, value } in raw_json::members(json.get()).ok_or(MALFORMED_RESPONSE)? {
        let field = match name.as_deref() {
            Some("status") => &mut status,
            Some("headers") => &mut headers,
            Some("body") => &mut body,
            _ => return Err(MALFORMED_RESPONSE.to_owned()),
        };
        if field.is_some() {
            return Err("`response` has a field twice".to_owned());
        }
        *field = Some(value.get());
    }

    // The status may be a number or a string.
    let status = status.ok_or(MALFORMED_RESPONSE)?.trim_matches('"');
    let status = options::parse_status(status).map_err(|reason| format!("the `status` of `response` {reason}"))?;

    let mut response = Response::new(Bytes::new());
    *response.status_mut() = status;
    if let Some(headers) = headers {
        add_headers(&mut response, headers)?;
    }
    if let Some(body) = body {
        set_body(&mut response, body)?;
    }
    Ok(response)
}

fn add_headers(response: &mut Response<Bytes>, json: &str) -> Result<(), String> {
    for line in header_lines(json).ok_or(MALFORMED_RESPONSE)? {
        let (name, value) =
            options::parse_header(&line).map_err(|reason| format!("a header of `response` is invalid: {reason}"))?;
        response.headers_mut().try_append(name, value).map_err(|_| TOO_MANY_HEADERS)?;
    }
    Ok(())
}

/// Converts JSON headers into lines of the form `name: value`.
///
/// The headers may be an object, an array of such lines, or the array of pairs that `show --json` prints.
fn header_lines(json: &str) -> Option<Vec<String>> {
    if let Some(members) = raw_json::members(json) {
        let mut lines = Vec::new();
        for member in members {
            let name = member.name?;
            let value: String = serde_json::from_str(member.value.get()).ok()?;
            lines.push(format!("{name}: {value}"));
        }
        return Some(lines);
    }

    if let Ok(lines) = serde_json::from_str::<Vec<String>>(json) {
        return Some(lines);
    }

    let pairs: Vec<(String, String)> = serde_json::from_str(json).ok()?;
    Some(pairs.iter().map(|(name, value)| format!("{name}: {value}")).collect())
}

/// Sets the body of a response. A string is sent as its text, and an object or an array is sent as JSON.
fn set_body(response: &mut Response<Bytes>, json: &str) -> Result<(), String> {
    if json.starts_with(['{', '[']) {
        if !response.headers().contains_key(CONTENT_TYPE) {
            response.headers_mut().try_insert(CONTENT_TYPE, APPLICATION_JSON).map_err(|_| TOO_MANY_HEADERS)?;
        }
        *response.body_mut() = json.to_owned().into();
        return Ok(());
    }

    // A lookup that has found nothing often becomes `null`, which must not be stored as an empty success.
    let text: String = serde_json::from_str(json).map_err(|_| "`body` must be a string, an object or an array")?;
    *response.body_mut() = text.into();
    Ok(())
}
