//! Parses the response of a finding that settles a key.

use bytes::Bytes;
use http::{HeaderValue, Response, header::CONTENT_TYPE};
use serde_json::{from_str, value::RawValue};

use crate::{findings::members, options};

const FORM: &str = r#"`response` must look like {"status":201,"headers":["name: value"],"body":"text"}"#;

/// Returns the response, or what is wrong with it. A body that is an object or an array is sent as that JSON.
pub(crate) fn parse(json: &RawValue) -> Result<Response<Bytes>, String> {
    let [mut status, mut headers, mut body] = [None; 3];
    for (name, value) in members(json.get()).ok_or(FORM)? {
        let field = match name.as_deref() {
            Some("status") => &mut status,
            Some("headers") => &mut headers,
            Some("body") => &mut body,
            _ => return Err(FORM.to_owned()),
        };
        if field.replace(value.get()).is_some() {
            return Err("`response` has a field twice".to_owned());
        }
    }
    let mut response = Response::new(Bytes::new());
    let status = options::status(status.ok_or(FORM)?.trim_matches('"'));
    *response.status_mut() = status.map_err(|why| format!("the `status` of `response` {why}"))?;
    for line in headers.map_or(Some(Vec::new()), header_lines).ok_or(FORM)? {
        let (name, value) =
            options::header(&line).map_err(|why| format!("a header of `response` is invalid: {why}"))?;
        response.headers_mut().try_append(name, value).map_err(|_| "`response` has too many headers")?;
    }
    *response.body_mut() = match body {
        None => Bytes::new(),
        Some(json) if json.starts_with(['{', '[']) => {
            if !response.headers().contains_key(CONTENT_TYPE) {
                let kind = HeaderValue::from_static("application/json");
                response.headers_mut().try_insert(CONTENT_TYPE, kind).map_err(|_| "`response` has too many headers")?;
            }
            json.to_owned().into()
        }
        // A lookup that has found nothing often becomes null, which must not be stored as an empty success.
        Some(json) => from_str::<String>(json).map_err(|_| "`body` must be a string, an object or an array")?.into(),
    };
    Ok(response)
}

/// Reads a list of lines, an object, or the pairs that `show --json` prints.
fn header_lines(json: &str) -> Option<Vec<String>> {
    let line = |(name, value): (String, String)| format!("{name}: {value}");
    if let Some(members) = members(json) {
        return members.map(|(name, value)| Some(line((name?, from_str(value.get()).ok()?)))).collect();
    }
    from_str(json).or_else(|_| from_str(json).map(|pairs: Vec<_>| pairs.into_iter().map(line).collect())).ok()
}
