//! Finds the field with the idempotency key in a form, for `KeySource::form`, and tolerates malformed input.
//!
//! The crate has another parser for forms, which hashes a request to compare it with its retries. That parser is
//! strict, because it must never treat two different requests as equal. But the application may accept a form that is
//! slightly malformed, and missing its key would leave that form unprotected.
//!
//! So if the strict parser finds no key, this module tries again, and also accepts a byte order mark, any boundary and
//! bare line feeds.

use std::borrow::Cow;

use http::{HeaderMap, header};

use crate::{
    key::KeyError,
    layer::request::fingerprinter::{content_if_named, form_values},
};

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const URL_ENCODED: &str = "application/x-www-form-urlencoded";
const MULTIPART: &str = "multipart/form-data";

/// Returns the values of the fields with this name. A body that is not declared as a form has none.
///
/// Fails if the body is declared as a form, but cannot be read.
pub(super) fn values<'a>(headers: &HeaderMap, body: &'a [u8], name: &str) -> Result<Vec<Cow<'a, [u8]>>, KeyError> {
    // The strict parser goes first. Responses are stored under the keys that it finds, so if the lenient one read
    // another key from the same form, a retry would miss its response.
    let strict_values = form_values(headers, body, name);
    if !strict_values.is_empty() || body.is_empty() {
        return Ok(strict_values);
    }
    lenient_values(headers, body, name)
}

fn lenient_values<'a>(headers: &HeaderMap, body: &'a [u8], name: &str) -> Result<Vec<Cow<'a, [u8]>>, KeyError> {
    let content_type = match headers.get(header::CONTENT_TYPE) {
        Some(value) => String::from_utf8_lossy(value.as_bytes()),
        None => Cow::Borrowed(URL_ENCODED),
    };
    let essence = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    if essence != URL_ENCODED && essence != MULTIPART {
        return Ok(Vec::new());
    }

    let is_compressed = headers.get(header::CONTENT_ENCODING).is_some_and(|coding| coding != "identity");
    if is_compressed {
        return Err(KeyError::NotForm);
    }

    let body = body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body);
    if essence == URL_ENCODED {
        // Without headers, the strict parser reads any body as URL-encoded.
        return Ok(form_values(&HeaderMap::new(), body, name));
    }

    let boundary = find_boundary(&content_type).ok_or(KeyError::NotForm)?;
    let parts = split_parts(body, boundary).ok_or(KeyError::NotForm)?;
    Ok(parts.into_iter().filter_map(|part| content_if_named(part, name)).map(Cow::Borrowed).collect())
}

/// Returns the boundary of a `Content-Type`, whatever its characters and its length.
fn find_boundary(content_type: &str) -> Option<&str> {
    let (_, value) = content_type
        .split(';')
        .filter_map(|parameter| parameter.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case("boundary"))?;

    let boundary = value.trim().trim_matches('"');
    (!boundary.is_empty()).then_some(boundary)
}

/// Splits a multipart body whose lines end with CRLF or LF. Returns `None` if the closing delimiter is missing.
fn split_parts<'a>(body: &'a [u8], boundary: &str) -> Option<Vec<&'a [u8]>> {
    let mut parts = Vec::new();
    // The text before the first delimiter belongs to no part.
    let mut part_start = None;
    let mut line_start = 0;

    for line in body.split_inclusive(|byte| *byte == b'\n') {
        let line_end = line_start + line.len();
        if let Some(delimiter) = Delimiter::parse(line, boundary) {
            if let Some(part_start) = part_start {
                parts.push(strip_line_ending(&body[part_start..line_start]));
            }
            match delimiter {
                Delimiter::BeforePart => part_start = Some(line_end),
                Delimiter::Closing => return Some(parts),
            }
        }
        line_start = line_end;
    }
    None
}

fn strip_line_ending(text: &[u8]) -> &[u8] {
    text.strip_suffix(b"\r\n").or(text.strip_suffix(b"\n")).unwrap_or(text)
}

/// A line that separates the parts of a multipart body.
enum Delimiter {
    /// `--boundary`, which a part follows.
    BeforePart,
    /// `--boundary--`, which follows the last part.
    Closing,
}

impl Delimiter {
    /// Returns `None` if the line is not a delimiter.
    fn parse(line: &[u8], boundary: &str) -> Option<Self> {
        let after_boundary = line.strip_prefix(b"--")?.strip_prefix(boundary.as_bytes())?;
        match after_boundary.trim_ascii_end() {
            b"" => Some(Self::BeforePart),
            b"--" => Some(Self::Closing),
            _ => None,
        }
    }
}
