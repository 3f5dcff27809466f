//! Reads and builds JSON as text, without parsing its values.
//!
//! A step's result passes through the CLI in both directions. A `serde_json::Value` would round its numbers that do not
//! fit in 64 bits, such as amounts with many digits, and could take 90 times the memory of the text. So `apply` splits
//! its input with [`members`], and `show` assembles its output from [`RawJson`].

use std::{fmt, iter};

use serde_json::{Value, value::RawValue};

/// A member of a JSON object.
pub(crate) struct Member<'a> {
    /// The member's name, or `None` if the name cannot be decoded.
    pub(crate) name: Option<String>,
    pub(crate) value: &'a RawValue,
}

/// Returns the members of an object in their order, including those with a repeated name.
///
/// `json` has to be valid JSON without leading whitespace. Returns `None` if it is not an object.
pub(crate) fn members(json: &str) -> Option<impl Iterator<Item = Member<'_>>> {
    let mut rest = json.strip_prefix('{')?;
    Some(iter::from_fn(move || {
        let name = take_value(&mut rest)?;
        let value = take_value(&mut rest)?;
        Some(Member { name: serde_json::from_str(name.get()).ok(), value })
    }))
}

/// Removes the next name or value from the rest of a valid object. Returns `None` at the closing brace.
fn take_value<'a>(rest: &mut &'a str) -> Option<&'a RawValue> {
    let text = rest.trim_start().trim_start_matches([':', ',']);
    let mut values = serde_json::Deserializer::from_str(text).into_iter();
    let value = values.next()?.ok()?;
    *rest = &text[values.byte_offset()..];
    Some(value)
}

/// The text of a valid JSON value.
pub(crate) struct RawJson(String);

impl RawJson {
    /// Returns `None` if `json` is not valid JSON.
    pub(crate) fn parse(json: &str) -> Option<Self> {
        let value: &RawValue = serde_json::from_str(json).ok()?;
        Some(Self(value.get().to_owned()))
    }

    pub(crate) fn null() -> Self {
        Value::Null.into()
    }

    pub(crate) fn array(items: impl Iterator<Item = Self>) -> Self {
        let items: Vec<_> = items.map(|item| item.0).collect();
        Self(format!("[{}]", items.join(",")))
    }

    /// Appends a member to this value, which has to be an object with at least one member.
    pub(crate) fn append(&mut self, name: &str, value: &Self) {
        let unclosed = self.0.strip_suffix('}').expect("only objects get members");
        let name = Value::from(name);
        self.0 = format!("{unclosed},{name}:{value}}}");
    }
}

impl From<Value> for RawJson {
    fn from(value: Value) -> Self {
        Self(value.to_string())
    }
}

impl fmt::Display for RawJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
