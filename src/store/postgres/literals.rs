//! Writes parameters into the text of a statement, as SQL literals.
//!
//! [`Protocol::Text`](super::protocol::Protocol::Text), which serves poolers that lose prepared statements, cannot bind
//! parameters. Neither can a call of a [server-side function](super::function), which shares one message with its
//! commit. The values come from clients, so this module is what prevents SQL injection. It writes all texts and bytes
//! in hexadecimal, and so no value can end its literal early:
//!
//! | value | literal |
//! | --- | --- |
//! | the ASCII text `a'` | `E'\x61\x27'` |
//! | the text `é` | `convert_from(E'\\xc3a9','UTF8')` |
//! | the bytes 1 and 255 | `E'\\x01ff'` |
//! | the integers 1 and 2, as an array | `'{1,2}'` |
//!
//! Backslashes occur only in `E''` strings, which do not depend on the setting `standard_conforming_strings`.

use super::{
    protocol::Value,
    statements::{Shape, Statement},
};
use crate::fingerprint::hex;

/// The length of a parameter in a statement's text. No statement has more than nine parameters.
const PARAMETER_LEN: usize = "$1".len();

/// Returns the text of a statement with a literal in place of each parameter. The SQL comments at its start, the tags,
/// are left out, because the caller puts them at the start of the whole message.
pub(super) fn inline(statement: &Statement, values: &[Value<'_>]) -> String {
    let mut inlined = String::with_capacity(statement.text.len());
    let mut copied_to = statement.tags.len();

    for &offset in &statement.parameter_offsets {
        // `offset` points at the `$`. The digit after it chooses the value: `$1` is `values[0]`.
        let digit = statement.text.as_bytes()[offset + 1];
        let value = &values[usize::from(digit - b'1')];
        let literal = match statement.shape {
            Shape::Single => scalar_literal(value),
            Shape::Batch => array_literal(value),
        };

        inlined.push_str(&statement.text[copied_to..offset]);
        inlined.push_str(&literal);
        copied_to = offset + PARAMETER_LEN;
    }

    inlined.push_str(&statement.text[copied_to..]);
    inlined
}

/// Returns a literal for the first element of a value. The statement has to cast the literal to its type.
pub(super) fn scalar_literal(value: &Value<'_>) -> String {
    match value {
        Value::Texts(texts) => text_literal(&texts[0]),
        Value::Uuids(uuids) => format!("'{}'", uuids[0].0),
        Value::Blobs(blobs) => bytes_literal(&hex(blobs[0])),
        Value::Integers(integers) => integer_literal(integers[0]),
    }
}

/// Returns one string literal for all elements of a value, such as `'{1,2}'`.
///
/// With `array[1, 2]`, `pg_stat_statements` would keep an entry for each batch size, and for each sequence of short and
/// long numbers, or of ASCII and other texts, within a batch.
fn array_literal(value: &Value<'_>) -> String {
    match value {
        Value::Texts(texts) => text_literal(&array_syntax(texts, |text| quoted_element(text))),
        Value::Uuids(uuids) => format!("'{}'", array_syntax(uuids, |uuid| uuid.0.to_string())),
        // The backslash of `\x` is doubled once for the array's syntax, and once more for the `E''` string.
        Value::Blobs(blobs) => format!("E'{}'", array_syntax(blobs, |blob| format!(r"\\\\x{}", hex(blob)))),
        Value::Integers(integers) => format!("'{}'", array_syntax(integers, |integer| integer_literal(*integer))),
    }
}

/// Writes elements in the input syntax of an array, such as `{1,2}`.
fn array_syntax<T>(elements: &[T], write_element: impl Fn(&T) -> String) -> String {
    let written: Vec<String> = elements.iter().map(write_element).collect();
    format!("{{{}}}", written.join(","))
}

/// Quotes a text as an element of an array, so that it may contain commas, braces and quotes.
fn quoted_element(text: &str) -> String {
    let escaped = text.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{escaped}\"")
}

fn text_literal(text: &str) -> String {
    let digits = hex(text.as_bytes());
    if !text.is_ascii() {
        return format!(r"convert_from(E'\\x{digits}','UTF8')");
    }

    // ASCII is the same in every database encoding, so it needs no conversion.
    let mut escapes = String::with_capacity(2 * digits.len());
    for start in (0..digits.len()).step_by(2) {
        escapes.push_str(r"\x");
        escapes.push_str(&digits[start..start + 2]);
    }
    format!("E'{escapes}'")
}

/// Returns a `bytea` literal for the bytes that these hexadecimal digits stand for.
pub(super) fn bytes_literal(digits: &str) -> String {
    format!(r"E'\\x{digits}'")
}

fn integer_literal(integer: Option<i64>) -> String {
    match integer {
        Some(integer) => integer.to_string(),
        None => "null".to_owned(),
    }
}
