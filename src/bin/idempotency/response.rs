//! Reads the response or the result that an operator passes, and checks that the service can use it.
//!
//! `settle` and `settle-step` read their arguments here, and `apply` runs the same checks on its findings. The checks
//! are strict, because a [settled](../../../ARCHITECTURE.md#glossary) response is final. `Once` stores a job's result
//! as a response with a JSON body, and could never read a body that is not JSON.

use std::{
    fs,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;
use http::{
    HeaderValue, Response, StatusCode,
    header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE},
};
use serde_json::{Value, value::RawValue};
use tower_idempotency::{
    StoredResponse,
    store::{Filter, Inspect, Record, RecordId},
};

use crate::{failure::Failure, options::SettleArgs, quote, raw_json, records};

pub(crate) const APPLICATION_JSON: HeaderValue = HeaderValue::from_static("application/json");

/// The subtypes of `application` whose body is one JSON value. The suffix `+json` is not enough, because gRPC-Web and
/// Connect use it for framed bodies.
const JSON_SUBTYPES: [&str; 6] =
    ["json", "problem+json", "vnd.api+json", "hal+json", "ld+json", "graphql-response+json"];

/// What scripts and spreadsheets write for a missing value, besides `null` in any case.
const MISSING_VALUES: [&str; 9] = ["", "None", "nil", "undefined", "NaN", "nan", "N/A", "#N/A", r"\N"];

/// The fingerprint of a `Once` call without an input. With an input, its fingerprint looks like that of a request.
const ONCE_FINGERPRINT: [u8; 32] = [0; 32];

const FINAL_ERROR_WARNING: &str = "this error becomes the final response, so no retry will finish the work, and a \
    client that sends a new key will repeat any side effects";

const NOT_JSON_WARNING: &str = "the body is not JSON, so Once could not read it as a result";

const SCOPE_OF_ONCE: &str =
    "the other keys of this scope look like those of Once (if they are not, add a content-type with --header)";

/// Builds the response that the arguments of `settle` describe.
pub(crate) fn from_args(args: &SettleArgs) -> Result<Response<Bytes>, Failure> {
    let body = match &args.result {
        Some(result) => read_result(result)?,
        None => read_argument(&args.body)?,
    };
    let mut response = Response::new(Bytes::from(body));
    *response.status_mut() = args.status.unwrap_or(StatusCode::OK);
    response.headers_mut().extend(args.header.iter().cloned());

    if args.result.is_some() {
        parse_json(response.body()).map_err(|error| not_json("Once reads a result as JSON", &error))?;
        check_result(&String::from_utf8_lossy(response.body())).map_err(Failure::Usage)?;
        response.headers_mut().insert(CONTENT_TYPE, APPLICATION_JSON);
    }
    Ok(response)
}

/// Reads and checks the result that the operator has passed to `settle-step`. Its numbers stay exact.
pub(crate) fn read_step_result(argument: &str) -> Result<Box<RawValue>, Failure> {
    let content = read_result(argument)?;
    // Editors on Windows write a byte order mark.
    let json = content.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&content);

    let result: Box<RawValue> =
        serde_json::from_slice(json).map_err(|error| not_json("a step's result must be JSON in UTF-8", &error))?;
    check_result(result.get()).map_err(Failure::Usage)?;
    Ok(result)
}

/// Reads the argument of `--result`. JSON such as `null` is meant as it is written, even if a file has that name.
fn read_result(argument: &str) -> Result<Vec<u8>, Failure> {
    let is_json = serde_json::from_str::<&RawValue>(argument).is_ok();
    if is_json { Ok(argument.into()) } else { read_argument(argument) }
}

/// Returns the bytes that an argument stands for: standard input for `-`, a file for `@FILE`, or else its own text.
fn read_argument(argument: &str) -> Result<Vec<u8>, Failure> {
    if argument == "-" {
        let mut content = Vec::new();
        io::stdin().read_to_end(&mut content)?;
        return Ok(content);
    }
    if let Some(file) = argument.strip_prefix('@') {
        return fs::read(file).map_err(|error| Failure::usage(format!("cannot read {}: {error}", quote::word(file))));
    }

    // If the operator has forgotten the `@`, the file's name would become the final response.
    let looks_like_json_file = argument.ends_with(".json") && !argument.contains([' ', ':']);
    if Path::new(argument).is_file() || looks_like_json_file {
        return Err(Failure::usage(format!(
            "the body looks like the name of a file; write {} for its content, or - to give this text on standard \
             input",
            quote::word(&format!("@{argument}"))
        )));
    }
    Ok(argument.into())
}

/// Rejects a JSON string that a spreadsheet or `jq --arg` has made of a missing value, such as `""` or `"null"`.
///
/// A handler would take that string for the ID of a charge, and book an order that nobody has paid.
pub(crate) fn check_result(json: &str) -> Result<(), String> {
    let json = json.trim();
    let value = value_inside_ok(json).unwrap_or(json);
    let Ok(text) = serde_json::from_str::<String>(value) else { return Ok(()) };

    // A value that has passed through two tools can be quoted twice.
    let unquoted = text.trim().trim_matches(['"', '\'']);
    if unquoted.eq_ignore_ascii_case("null") || MISSING_VALUES.contains(&unquoted) {
        return Err(format!(
            "{text:?} is a string, which the handler would take for a real result; write null without quotes, or your \
             own value for \"declined\""
        ));
    }
    Ok(())
}

/// Returns the inner JSON if `json` is a serialized `Ok`, such as `{"Ok":1}`.
fn value_inside_ok(json: &str) -> Option<&str> {
    let first = raw_json::members(json)?.next()?;
    let is_ok = first.name.as_deref() == Some("Ok");
    is_ok.then_some(first.value.get())
}

/// Checks that a response can settle a record, and returns a warning if the operator should think twice about it.
pub(crate) async fn check_response(
    store: &dyn Inspect,
    id: &RecordId,
    record: &Record,
    response: &Response<Bytes>,
) -> Result<Option<&'static str>, Failure> {
    if record.fingerprint.as_bytes() == &ONCE_FINGERPRINT {
        check_once_result(response)?;
        return Ok(None);
    }

    if let Err(error) = parse_json(response.body()) {
        if is_declared_json(response) {
            return Err(not_json("the content-type is JSON", &error));
        }

        // A 200 without a content type may be meant for a `Once` with an input, which the record does not show.
        let may_be_for_once = response.status() == StatusCode::OK && !response.headers().contains_key(CONTENT_TYPE);
        if may_be_for_once {
            if scope_belongs_to_once(store, id).await? {
                return Err(not_json(SCOPE_OF_ONCE, &error));
            }
            return Ok(Some(NOT_JSON_WARNING));
        }
    }

    Ok(is_error(response).then_some(FINAL_ERROR_WARNING))
}

/// Fails unless `Once` can read a response as the result of its work.
fn check_once_result(response: &Response<Bytes>) -> Result<(), Failure> {
    if is_error(response) {
        return Err(Failure::usage(
            "the key belongs to Once, which would treat this error as a successful result; use --result",
        ));
    }
    parse_json(response.body()).map_err(|error| not_json("the key belongs to Once", &error))?;
    Ok(())
}

fn is_error(response: &Response<Bytes>) -> bool {
    response.status().as_u16() >= 400
}

/// Returns whether the headers of a response declare that its body parses as JSON in UTF-8.
fn is_declared_json(response: &Response<Bytes>) -> bool {
    let headers = response.headers();
    let body = response.body();
    let Some(content_type) = headers.get(CONTENT_TYPE) else { return false };
    if body.is_empty() || headers.contains_key(CONTENT_ENCODING) {
        return false;
    }

    let normalized =
        String::from_utf8_lossy(content_type.as_bytes()).to_ascii_lowercase().replace([' ', '\t', '"'], "");
    let mut parts = normalized.split(';');
    let media_type = parts.next().unwrap_or_default();
    let charset = parts.find_map(|parameter| parameter.strip_prefix("charset="));

    let is_json_type = media_type.strip_prefix("application/").is_some_and(|subtype| JSON_SUBTYPES.contains(&subtype));
    let is_utf8 = matches!(charset, None | Some("utf-8" | "utf8"));
    // In another charset, only printable ASCII reads as it does in UTF-8.
    let is_ascii = body.iter().all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
    is_json_type && (is_utf8 || is_ascii)
}

/// Returns whether the scope of `id` has responses, and a sample of them has only results of `Once`.
async fn scope_belongs_to_once(store: &dyn Inspect, id: &RecordId) -> Result<bool, Failure> {
    let max_pages = 1;
    let samples = records::sample_responses(store, Filter::new().scope(id.scope().clone()), max_pages).await?;
    Ok(!samples.is_empty() && samples.iter().all(|sample| looks_like_once_result(&sample.response)))
}

/// Returns whether a response has the form in which `Once` stores a result: a 200 with JSON and no further headers.
fn looks_like_once_result(stored: &StoredResponse) -> bool {
    if stored.status() != StatusCode::OK {
        return false;
    }
    let Some(response) = stored.to_response() else { return false };

    let has_only_json_headers =
        response.headers().iter().all(|(name, value)| name == CONTENT_LENGTH || value == APPLICATION_JSON);
    has_only_json_headers && parse_json(response.body()).is_ok()
}

fn parse_json(body: &[u8]) -> serde_json::Result<Value> {
    serde_json::from_slice(body)
}

/// Returns the failure for input that is not JSON. `reason` says why it has to be.
fn not_json(reason: &str, error: &serde_json::Error) -> Failure {
    Failure::usage(format!(
        "{reason}, but this is not JSON: {error}. Write a string as '\"text\"', and no value as null"
    ))
}
