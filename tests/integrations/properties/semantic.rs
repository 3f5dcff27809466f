//! The semantic fingerprint agrees with independent parsers on which requests are equal.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode, percent_encode};
use serde_json::value::RawValue;
use tower_idempotency::{Fingerprint, Fingerprinter};

use super::fingerprints::{fingerprint_by, read, spellings};

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const PIECES: &str =
    r#"& & &a= &b= &%61= = + %20 %2B %26 %3D %FE %ff % [] 0 1 e - . 9007199254740993 {"a":1.0}"#;

pub(crate) fn holds(data: &[u8]) {
    let (as_form, as_json) = (of_form(data), of_json(data));
    for other in neighbours(data) {
        let shown = format!("{} and {}", data.escape_ascii(), other.escape_ascii());
        if of_form(&other) == as_form {
            assert_eq!(fields(data), fields(&other), "{shown}");
        } else {
            let is_plain = !decode(data).iter().any(|byte| b"[{<".contains(byte));
            assert!(fields(data) != fields(&other) || !is_plain, "{shown}");
        }
        if other != data && of_json(&other) == as_json {
            let is_json = |text| serde_json::from_slice::<&RawValue>(text).is_ok();
            assert!(is_json(data) && is_json(&other) && read(data) == read(&other), "{shown}");
        }
    }
    spellings(data, of_json);
    numbers(data);
    heads(data);
}

/// The same bytes with their fields reversed, with two swapped, and with one changed or removed.
fn neighbours(data: &[u8]) -> Vec<Vec<u8>> {
    let mut all = vec![Vec::from_iter(data.rsplit(|byte| *byte == b'&')).join(&b'&')];
    if let Some(at) = data.iter().map(|byte| usize::from(*byte)).sum::<usize>().checked_rem(data.len()) {
        let escaped = format!("%{:02x}", data[at]);
        for new in [&[data[at] ^ 1][..], &[data[at] ^ 0x20], escaped.as_bytes(), &[]] {
            all.push([&data[..at], new, &data[at + 1..]].concat());
        }
        let mut swapped = data.to_vec();
        swapped.swap(at, at / 2);
        all.push(swapped);
    }
    all
}

/// Each digit of a number counts, however many it has.
fn numbers(data: &[u8]) {
    let digits: String = data.iter().map(|byte| char::from(b'0' + byte % 10)).collect();
    let of = |number: String| of_json(number.as_bytes());
    let number = of(format!("1{digits}0"));
    assert_eq!(number, of(format!("0.01{digits}E+{}", digits.len() + 3)));
    for other in [format!("1{digits}1"), format!("1{digits}"), format!("-1{digits}0")] {
        assert_ne!(number, of(other));
    }
}

/// Any text in the query or in `Content-Type` counts, and cannot pass for another part.
fn heads(data: &[u8]) {
    let value = percent_encode(data, NON_ALPHANUMERIC);
    let query = |query: String| of(&format!("/?{query}"), "text/plain", b"");
    let first = query(format!("a={value}&b&a=x{value}"));
    assert_eq!(first, query(format!("b&a={value}&%61=x{value}")));
    assert_ne!(first, query(format!("a=x{value}&b&a={value}")));
    let text: String = data.iter().filter(|byte| matches!(byte, b' '..=b'~')).map(|byte| char::from(*byte)).collect();
    assert_ne!(of("/", &format!("a/b;v=1;{text}"), data), of("/", &format!("a/b;v=2;{text}"), data));
}

/// The values of each name, in order.
fn fields(form: &[u8]) -> BTreeMap<Vec<u8>, Vec<Option<Vec<u8>>>> {
    let mut fields = BTreeMap::<_, Vec<_>>::new();
    for field in form.split(|byte| *byte == b'&').filter(|field| !field.is_empty()) {
        let end = field.iter().position(|byte| *byte == b'=').unwrap_or(field.len());
        fields.entry(decode(&field[..end])).or_default().push(field.get(end + 1..).map(decode));
    }
    fields
}

fn decode(text: &[u8]) -> Vec<u8> {
    percent_decode(&Vec::from_iter(text.split(|byte| *byte == b'+')).join(&b' ')).collect()
}

fn of(uri: &str, content_type: &str, body: &[u8]) -> Fingerprint {
    fingerprint_by(Fingerprinter::new(), uri, content_type, body)
}

fn of_form(body: &[u8]) -> Fingerprint {
    of("/", "application/x-www-form-urlencoded", body)
}

fn of_json(body: &[u8]) -> Fingerprint {
    of("/", "application/json", body)
}
