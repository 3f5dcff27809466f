//! The key header's parser agrees with an independent structured-field parser on what is a valid key, and on its value.

use http::HeaderValue;
use sfv::{BareItem, Parser};
use tower_idempotency::{IdempotencyKey, KeyError, Profile};

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const PIECES: &str =
    r#"" \ \" \\ "" abc 8e03978e-40d5-43e8-bc93-6894a57f9324 ; ;a ;a=1 b=?0 = , ~ %22 :1: 1.5 @1 '"#;

pub(crate) fn holds(data: &[u8]) {
    let Ok(line) = HeaderValue::from_bytes(data) else { return };
    let data = data.trim_ascii();
    let parsed = IdempotencyKey::parse([&line], Profile::Default);
    let (text, expected) = (parsed.as_ref().ok().map(IdempotencyKey::as_str), expected(data));
    // A placeholder such as `null` is well-formed, and is rejected for its meaning.
    if parsed == Err(KeyError::Placeholder) {
        return assert!(expected.is_some(), "{line:?}");
    }
    assert_eq!(text, expected.as_deref(), "{line:?}");
    assert_eq!(IdempotencyKey::parse([&line, &line], Profile::Default), Err(KeyError::Repeated));

    let strict = IdempotencyKey::parse([&line], Profile::Ietf);
    assert_eq!(strict.is_ok(), parsed.is_ok() && data.starts_with(b"\""), "{line:?}");

    let Ok(key) = parsed else { return };
    let text = key.as_str();
    assert!((1..=255).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, 0x20..=0x7E)), "{text:?}");
    assert_eq!(IdempotencyKey::new(text).as_ref(), Ok(&key));
    // Written anew as a String, it is the same key.
    let quoted = format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    assert_eq!(IdempotencyKey::parse([&HeaderValue::from_str(&quoted).unwrap()], Profile::Ietf).as_ref(), Ok(&key));
    assert!(!format!("{key:?}").contains(text) || text.len() < 20, "the key is not shown");
}

/// The text of the key, if the line has one.
fn expected(data: &[u8]) -> Option<String> {
    let is_good = |text: &str| (1..=255).contains(&text.len()) && text.bytes().any(|byte| byte != b' ');
    if data.starts_with(b"\"") {
        let item = Parser::new(data).parse::<sfv::Item>().ok()?;
        let BareItem::String(text) = item.bare_item else { return None };
        return Some(text.as_str().to_owned()).filter(|text| is_good(text));
    }
    let text = std::str::from_utf8(data).ok()?;
    let is_bare = text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\,;".contains(&byte));
    (is_bare && is_good(text)).then(|| text.to_owned())
}
