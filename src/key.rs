//! The idempotency key as the client sent it, parsed and validated, and the scope that it belongs to.

use std::{borrow::Cow, error::Error, fmt, str, sync::Arc};

use http::{HeaderName, HeaderValue};

use crate::fingerprint::Digest;

/// The headers that carry a key. Both count by default, because some clients retry a request if it has either of them.
/// For example, Go's `net/http` then repeats a POST by itself.
pub(crate) static HEADERS: [HeaderName; 2] =
    [HeaderName::from_static("idempotency-key"), HeaderName::from_static("x-idempotency-key")];

/// An idempotency key: 1 to 255 printable ASCII characters (0x20 to 0x7E) that are not all spaces.
///
/// Keys are compared byte by byte, so `abc` and `ABC` are two keys. Clones share the text. `Debug` prints a digest, and
/// there is no `Display`, because keys do not belong in logs: if you have a key, you may be able to read a stored
/// response.
///
/// ```
/// use tower_idempotency::IdempotencyKey;
///
/// let key = IdempotencyKey::new("order 7001")?;
/// assert_eq!(key.as_str(), "order 7001");
/// assert!(!format!("{key:?}").contains("7001"));
/// # Ok::<(), tower_idempotency::KeyError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct IdempotencyKey(Arc<str>);

impl IdempotencyKey {
    /// The maximum length of a key: 255 characters, each of them one byte.
    pub const MAX_LENGTH: usize = 255;

    /// Creates a key from its text, without quotes or escapes.
    ///
    /// # Errors
    ///
    /// [`KeyError::Empty`], [`KeyError::Blank`], [`KeyError::TooLong`], [`KeyError::ControlCharacter`] or
    /// [`KeyError::NotAscii`].
    pub fn new(text: &str) -> Result<Self, KeyError> {
        if text.is_empty() {
            return Err(KeyError::Empty);
        }
        if let Some(byte) = text.bytes().find(|byte| !matches!(byte, 0x20..=0x7E)) {
            return Err(if byte.is_ascii() { KeyError::ControlCharacter } else { KeyError::NotAscii });
        }
        if text.len() > Self::MAX_LENGTH {
            return Err(KeyError::TooLong);
        }
        if text.bytes().all(|byte| byte == b' ') {
            return Err(KeyError::Blank);
        }
        Ok(Self(Arc::from(text)))
    }

    /// Parses the key from all lines of its header, as the layer does.
    ///
    /// * A quoted key is a String of RFC 9651 (section 3.3.3): `"order \"7\""`. Parameters after it are ignored.
    /// * A bare key is visible ASCII without `"`, `\`, `,` and `;`. [`Profile::Ietf`] refuses bare keys, and
    ///   [`Profile::Stripe`] accepts any printable text.
    ///
    /// `abc` and `"abc"` are the same key. Spaces around a key are ignored.
    ///
    /// ```
    /// use http::{HeaderMap, HeaderValue};
    /// use tower_idempotency::{IdempotencyKey, KeyError, Profile};
    ///
    /// let mut headers = HeaderMap::new();
    /// headers.append("idempotency-key", HeaderValue::from_static("\"order 7001\""));
    /// let key = IdempotencyKey::parse(headers.get_all("idempotency-key"), Profile::Default)?;
    /// assert_eq!(key.as_str(), "order 7001");
    ///
    /// headers.append("idempotency-key", HeaderValue::from_static("order-7002"));
    /// let two = IdempotencyKey::parse(headers.get_all("idempotency-key"), Profile::Default);
    /// assert_eq!(two, Err(KeyError::Repeated));
    /// # Ok::<(), KeyError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`KeyError::Empty`] if there is no line, [`KeyError::Repeated`] if there is more than one, even with the same
    /// key, and another [`KeyError`] if the line is not a valid key.
    pub fn parse<'a>(lines: impl IntoIterator<Item = &'a HeaderValue>, profile: Profile) -> Result<Self, KeyError> {
        let mut lines = lines.into_iter();
        let line = lines.next().ok_or(KeyError::Empty)?.as_bytes();
        if lines.next().is_some() {
            return Err(KeyError::Repeated);
        }
        let text = line.trim_ascii();
        if text.is_empty() {
            return Err(if line.is_empty() { KeyError::Empty } else { KeyError::Blank });
        }
        let key = match text.strip_prefix(b"\"") {
            Some(rest) => quoted(rest).map(Cow::Owned),
            None if profile == Profile::Ietf => Err(KeyError::NotQuoted),
            None => bare(text).map(Cow::Borrowed),
        };
        match key {
            Err(_) if profile == Profile::Stripe => Self::new(ascii(text)?),
            key => Self::new(&key?),
        }
    }

    /// Returns the text of the key, without quotes or escapes.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "IdempotencyKey({})", Digest::of(self.0.as_bytes()).short())
    }
}

/// Parses a String (RFC 9651, section 4.2.5) after its opening quote.
fn quoted(line: &[u8]) -> Result<String, KeyError> {
    let mut key = String::with_capacity(line.len());
    let mut bytes = line.iter();
    loop {
        match bytes.next().ok_or(KeyError::Unterminated)? {
            b'"' => break,
            b'\\' => match bytes.next().ok_or(KeyError::Unterminated)? {
                escaped @ (b'"' | b'\\') => key.push(char::from(*escaped)),
                _ => return Err(KeyError::BadEscape),
            },
            byte => key.push(char::from(*byte)),
        }
    }
    match bytes.as_slice() {
        [] => Ok(key),
        // For example, two lines that a proxy has joined.
        rest if rest.contains(&b',') => Err(KeyError::List),
        // Parameters, which have no meaning here.
        [b';', ..] => Ok(key),
        _ => Err(KeyError::TrailingText),
    }
}

/// Parses a key without quotes.
fn bare(text: &[u8]) -> Result<&str, KeyError> {
    match text.iter().find(|byte| b", \"\\;".contains(byte)) {
        None => ascii(text),
        Some(b',') => Err(KeyError::List),
        Some(_) => Err(KeyError::NeedsQuotes),
    }
}

fn ascii(text: &[u8]) -> Result<&str, KeyError> {
    str::from_utf8(text).map_err(|_| KeyError::NotAscii)
}

/// The conventions for keys and for the layer's own responses.
///
/// ```
/// # #[cfg(feature = "memory")] {
/// use tower_idempotency::{IdempotencyLayer, MemoryStore, Profile};
///
/// let layer = IdempotencyLayer::new(MemoryStore::new()).profile(Profile::Ietf);
/// # let _ = layer;
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Profile {
    /// A key sent with different content gets 400. Keys can be bare or quoted.
    #[default]
    Default,
    /// The IETF draft "The Idempotency-Key HTTP Header Field". A key sent with different content gets 422, and keys
    /// must be in double quotes (a String of RFC 9651).
    Ietf,
    /// Stripe's conventions, for clients such as Stripe's own libraries. This profile is like the default, except that:
    ///
    /// * Each problem document also carries Stripe's `error` object. Its type is `idempotency_error` for a mismatch,
    ///   and its code is `idempotency_key_in_use` while the first request runs.
    /// * Each rejection says in `Stripe-Should-Retry` whether a retry with the same key can succeed later. Without this
    ///   header, Stripe's libraries retry every 409 and every 5xx.
    /// * A bare key can contain any printable ASCII character, such as a space or a comma. So if a proxy joins two keys
    ///   into one line, `a, b`, they count as one key and are not refused.
    Stripe,
}

/// The reason why a key is refused.
///
/// The messages are written for the developer of the client. They never contain any part of the key.
///
/// ```
/// use tower_idempotency::{IdempotencyKey, KeyError};
///
/// assert_eq!(IdempotencyKey::new(" "), Err(KeyError::Blank));
/// assert_eq!(KeyError::Blank.to_string(), "the key consists only of spaces");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyError {
    /// The request has more than one header line with a key. It does not matter whether the keys or the header names
    /// are equal.
    Repeated,
    /// The header line, or the quoted string in it, is empty.
    Empty,
    /// The header line, or the quoted string in it, consists only of spaces.
    Blank,
    /// The key is longer than [`IdempotencyKey::MAX_LENGTH`] after decoding.
    TooLong,
    /// The key contains a byte above 0x7F.
    NotAscii,
    /// The key contains a byte below 0x20, or 0x7F.
    ControlCharacter,
    /// There is a comma outside of quotes. Either the line has several keys, or the key needs quotes.
    List,
    /// A bare key contains a space, a double quote, a backslash or a semicolon.
    NeedsQuotes,
    /// The key is bare, and [`Profile::Ietf`] requires quotes.
    NotQuoted,
    /// A quoted key has no closing quote.
    Unterminated,
    /// In a quoted key, a backslash is followed by something other than a double quote or a backslash.
    BadEscape,
    /// The closing quote is followed by something that is not a parameter.
    TrailingText,
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TooLong => "the key is longer than 255 characters",
            Self::Repeated => "there is more than one header with an idempotency key; send exactly one",
            Self::Empty => "the key is empty",
            Self::Blank => "the key consists only of spaces",
            Self::NotAscii => "the key contains a character that is not ASCII; use printable ASCII, such as a UUID",
            Self::ControlCharacter => "the key contains a control character, such as a tab; use printable ASCII",
            Self::List => "the header contains a list; send one key, in double quotes if it contains a comma",
            Self::NeedsQuotes => {
                "a key that contains a space, double quote, backslash or semicolon must be sent in double quotes"
            }
            Self::NotQuoted => "the key must be sent in double quotes, as a String of RFC 9651",
            Self::Unterminated => "the closing double quote of the key is missing",
            Self::BadEscape => "a backslash in a quoted key must be followed by a double quote or another backslash",
            Self::TrailingText => "there is text after the closing double quote of the key",
        })
    }
}

impl Error for KeyError {}

/// The tenant, account or user that a key belongs to.
///
/// A record is identified by its scope and key together. So two tenants can use the same key, and neither sees the
/// other's response. Any text can be a scope. Scopes are compared byte by byte. A layer without
/// [`scope`](crate::IdempotencyLayer::scope) uses the empty scope.
///
/// `Debug` prints a digest, because a scope may be derived from a credential.
///
/// ```
/// use tower_idempotency::Scope;
///
/// let scope = Scope::new("tenant-42");
/// assert_eq!(scope.as_str(), "tenant-42");
/// assert!(!format!("{scope:?}").contains("tenant-42"));
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
// The empty scope is the most common one, and must not allocate.
pub struct Scope(Option<Arc<str>>);

impl Scope {
    /// Creates a scope from any text.
    #[must_use]
    pub fn new(text: impl AsRef<str> + Into<Arc<str>>) -> Self {
        Self((!text.as_ref().is_empty()).then(|| text.into()))
    }

    /// The scope of a layer that sets none.
    pub(crate) const NONE: Self = Self(None);

    /// Returns the text of the scope.
    #[must_use]
    pub fn as_str(&self) -> &str {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns whether this is the empty scope, which a layer uses if it sets none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl From<&str> for Scope {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl From<String> for Scope {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Scope({})", Digest::of(self.as_str().as_bytes()).short())
    }
}

/// The properties in `tests/properties/key_header.rs` check which lines are valid keys, and which are the same key.
#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &[u8], profile: Profile) -> Result<String, KeyError> {
        let line = HeaderValue::from_bytes(line).map_err(|_| KeyError::ControlCharacter)?;
        IdempotencyKey::parse([&line], profile).map(|key| key.as_str().to_owned())
    }

    #[test]
    fn each_fault_is_named_without_the_key() {
        for (error, lines) in [
            (KeyError::Empty, &["", "\"\""][..]),
            (KeyError::Blank, &["   ", " \t ", "\"   \""]),
            (KeyError::TooLong, &["sesame".repeat(43).as_str()]),
            (KeyError::List, &["sesame, sesame", ",", "\"sesame\", \"sesame\"", "\"sesame\";a , \"b\""]),
            (KeyError::NeedsQuotes, &["sesame sesame", "sesame\"b", "sesame\\b", "sesame;v=1"]),
            (KeyError::ControlCharacter, &["sesame\tb", "\"sesame\tb\""]),
            (KeyError::NotAscii, &["sesameé", "\"sesameé\""]),
            (KeyError::Unterminated, &["\"sesame", "\"", "\"sesame\\\"", "\"sesame\\"]),
            (KeyError::BadEscape, &["\"sesame\\bc\""]),
            (KeyError::TrailingText, &["\"sesame\"sesame", "\"sesame\" ;v=1"]),
        ] {
            for line in lines {
                assert_eq!(read(line.as_bytes(), Profile::Default), Err(error), "{line:?}");
            }
            assert!(!error.to_string().contains("sesame"));
        }
        assert_eq!(read(b"sesame", Profile::Ietf), Err(KeyError::NotQuoted));
    }

    #[test]
    fn the_stripe_profile_takes_each_printable_line_as_it_stands() {
        for key in ["a b", "a, a", "a;v=1", "\"a\", \"b\"", "\"a", "a\\", "order 7: 2 x \"tea\", milk"] {
            assert_eq!(read(format!(" {key} ").as_bytes(), Profile::Stripe).as_deref(), Ok(key));
        }
        for (line, error) in [
            ("\"\"", KeyError::Empty),
            ("\" \"", KeyError::Blank),
            ("a\tb", KeyError::ControlCharacter),
            ("a, é", KeyError::NotAscii),
        ] {
            assert_eq!(read(line.as_bytes(), Profile::Stripe), Err(error), "{line:?}");
        }
    }

    #[test]
    fn the_stripe_profile_changes_no_key_that_is_one_without_it() {
        let mut lines = vec![String::new()];
        for _ in 0..6 {
            lines =
                lines.iter().flat_map(|line| "a\"\\;=, ".chars().map(move |next| format!("{line}{next}"))).collect();
            for line in &lines {
                if let Ok(key) = read(line.as_bytes(), Profile::Default) {
                    assert_eq!(read(line.as_bytes(), Profile::Stripe), Ok(key), "{line:?}");
                }
            }
        }
    }
}
