//! Finds the key field in a form, tolerating malformed input.
//!
//! Fingerprints parse forms more strictly, because they must never treat two different requests as equal.

use std::borrow::Cow;

use http::{HeaderMap, header};

use crate::{
    key::KeyError,
    layer::request::fingerprinter::{content_if_named, form_values},
};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Returns the values of the fields with this name. A body of another type has none.
pub(super) fn values<'a>(headers: &HeaderMap, body: &'a [u8], name: &str) -> Result<Vec<Cow<'a, [u8]>>, KeyError> {
    // What the strict reading finds comes first, because records are stored under it.
    let found = form_values(headers, body, name);
    if !found.is_empty() || body.is_empty() {
        return Ok(found);
    }
    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    let kind = headers.get(header::CONTENT_TYPE).map(|kind| String::from_utf8_lossy(kind.as_bytes()));
    let kind = kind.as_deref().unwrap_or("application/x-www-form-urlencoded");
    let is_compressed = headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity");
    match kind.split(';').next().unwrap_or(kind).trim().to_ascii_lowercase().as_str() {
        "application/x-www-form-urlencoded" | "multipart/form-data" if is_compressed => Err(KeyError::NotForm),
        "application/x-www-form-urlencoded" => Ok(form_values(&HeaderMap::new(), body, name)),
        "multipart/form-data" => {
            let parts = boundary(kind).and_then(|boundary| parts(body, boundary)).ok_or(KeyError::NotForm)?;
            Ok(parts.into_iter().filter_map(|part| content_if_named(part, name)).map(Cow::Borrowed).collect())
        }
        _ => Ok(Vec::new()),
    }
}

/// Returns the boundary of a `Content-Type`, whatever its characters and its length.
fn boundary(kind: &str) -> Option<&str> {
    let mut parameters = kind.split(';').filter_map(|parameter| parameter.split_once('='));
    let (_, value) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"))?;
    Some(value.trim().trim_matches('"')).filter(|boundary| !boundary.is_empty())
}

/// Splits a body at the lines that are delimiters, whichever way they end. Returns `None` if the last one is missing.
fn parts<'a>(body: &'a [u8], boundary: &str) -> Option<Vec<&'a [u8]>> {
    let mut parts = Vec::new();
    let mut start = None;
    let mut at = 0;
    for line in body.split_inclusive(|byte| *byte == b'\n') {
        let end = line.strip_prefix(b"--").and_then(|line| line.strip_prefix(boundary.as_bytes()));
        if let Some(end @ (b"" | b"--")) = end.map(<[u8]>::trim_ascii_end) {
            if let Some(start) = start.replace(at + line.len()) {
                let part: &[u8] = &body[start..at];
                parts.push(part.strip_suffix(b"\r\n").or(part.strip_suffix(b"\n")).unwrap_or(part));
            }
            if !end.is_empty() {
                return Some(parts);
            }
        }
        at += line.len();
    }
    None
}
