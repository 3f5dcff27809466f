//! Removes from a stored record what an older release did not write, so that the rest can be compared.

use std::ops::Range;

use http::HeaderValue;
use tower_idempotency::StoredResponse;

/// Removes the headers of steps that came with 0.1.3 or later, and that earlier versions skip.
pub(super) fn without_new_headers(bytes: &[u8]) -> Vec<u8> {
    without_headers(bytes, &["steps-within", "steps-version", "steps-notes"])
}

/// Undoes what 0.1.4 adds: a header, and the hundred years for which Redis keeps a claim that `recover` can end.
pub(super) fn as_in_0_1_3(bytes: &[u8]) -> Vec<u8> {
    const CENTURY_MS: &[u8] = b" 0003153600000000\n";
    const WEEK_MS: &[u8] = b" 0000000604800000\n";
    let mut bytes = without_headers(&without_stamp(bytes), &["steps-notes"]);
    if let Some(at) = bytes.windows(CENTURY_MS.len()).position(|field| field == CENTURY_MS) {
        bytes[at..at + WEEK_MS.len()].copy_from_slice(WEEK_MS);
    }
    bytes
}

/// Removes the times at which steps began, and the mark with which `recover_from` of 0.1.4 kept retries out.
pub(super) fn as_in_0_1_4(bytes: &[u8]) -> Vec<u8> {
    let is_from_decision = bytes.windows(8).any(|line| line == br#" "order""#);
    with_headers(&without_stamp(bytes), |name, value| {
        let is_removed = |byte: &u8| match name {
            "steps-notes" => byte.is_ascii_digit(),
            "steps-owner" => *byte == b'!' && is_from_decision,
            _ => false,
        };
        Some(Vec::from_iter(value.as_bytes().iter().copied().filter(|byte| !is_removed(byte))).try_into().unwrap())
    })
}

pub(super) fn as_in_0_1_5(bytes: &[u8]) -> Vec<u8> {
    without_times(&without_stamp(bytes))
}

/// Removes the times at which steps began.
pub(super) fn without_times(bytes: &[u8]) -> Vec<u8> {
    with_headers(bytes, |name, value| {
        let is_kept = |byte: &u8| name != "steps-notes" || !byte.is_ascii_digit();
        Some(Vec::from_iter(value.as_bytes().iter().copied().filter(is_kept)).try_into().unwrap())
    })
}

/// Removes exactly the stamp that a form's response to `POST /charges` has had since 0.1.13. It edits the bytes, because
/// decoding and encoding them would also drop the trailers.
fn without_stamp(bytes: &[u8]) -> Vec<u8> {
    const STAMP: &[u8] = b"\0\x0f\0\0\0\x01idempotent-form0\0\x0f\0\0\0\x10idempotent-formafb6a6fb560ba14c";
    const HEAD_LENGTH: Range<usize> = 4..8;
    let Some(at) = bytes.windows(STAMP.len()).position(|lines| lines == STAMP) else { return bytes.to_vec() };
    // In Redis, other fields precede the response.
    let start = (0..at).find(|start| StoredResponse::from_encoded(bytes[*start..].to_vec()).is_ok()).unwrap();
    let (content, _checksum) = bytes.split_last_chunk::<4>().unwrap();
    let mut response = [&content[start..at], &content[at + STAMP.len()..]].concat();
    let length = u32::from_be_bytes(response[HEAD_LENGTH].try_into().unwrap()) - STAMP.len() as u32;
    response[HEAD_LENGTH].copy_from_slice(&length.to_be_bytes());
    [&bytes[..start], &response, &crc32fast::hash(&response).to_be_bytes()].concat()
}

fn without_headers(bytes: &[u8], names: &[&str]) -> Vec<u8> {
    with_headers(bytes, |name, value| (!names.contains(&name)).then(|| value.clone()))
}

/// Changes or removes each header of the steps, which end the bytes.
fn with_headers(bytes: &[u8], change: impl Fn(&str, &HeaderValue) -> Option<HeaderValue>) -> Vec<u8> {
    const FIRST_NAME_AT: usize = 22;
    let Some(name) = bytes.windows(13).position(|name| name == b"steps-version") else { return bytes.to_vec() };
    let (before, steps) = bytes.split_at(name - FIRST_NAME_AT);
    let steps = StoredResponse::from_encoded(steps.to_vec()).unwrap();
    if steps.is_sealed() {
        return bytes.to_vec();
    }
    let mut steps = steps.to_response().unwrap();
    assert!(steps.headers().contains_key("steps-within"));
    let kept = steps.headers().iter().filter_map(|(name, value)| Some((name.clone(), change(name.as_str(), value)?)));
    *steps.headers_mut() = kept.collect();
    [before, StoredResponse::of(&steps).as_encoded()].concat()
}
