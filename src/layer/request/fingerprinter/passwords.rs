//! Finds fields that are named like a password in a JSON or form body.
//!
//! The layer stores a hash of each request, to compare it with retries. Unless the store is encrypted, that hash has no
//! salt, so anyone who can read the store could guess a password in the request offline. `Warnings` therefore calls
//! [`has_password`] for the first requests of each route.
//!
//! The result only decides about a warning. So the rules here are heuristics, and editing them changes no stored data.

use http::HeaderMap;

use super::form::values_where;

/// The terms that mark a name as that of a password, in the output of [`to_spaced_words`].
///
/// A term may be a part of a word, as in `newpassword`. If it is split in two, `pass` has to be a whole word.
const PASSWORD_TERMS: &[&str] =
    &["password", "passwd", "passphrase", "passcode", " pass word", " pass wd", " pass phrase", " pass code"];

/// The last words of names that only describe a password, as in `password_changed_at`. A name that ends with any other
/// word may hold the password itself.
const PROPERTY_WORDS: &[&str] = &[
    "age",
    "at",
    "attempts",
    "changed",
    "count",
    "date",
    "days",
    "email",
    "enabled",
    "expiration",
    "expires",
    "expiry",
    "hint",
    "id",
    "length",
    "link",
    "method",
    "on",
    "passwordless",
    "policy",
    "required",
    "strength",
    "time",
    "token",
    "updated",
    "url",
];

/// The words that turn the last word of a name into a setting, as in `show_password`.
const SETTING_WORDS: &[&str] = &["forgot", "generate", "has", "remember", "require", "requires", "show"];

/// Returns whether a body has a field that is named like a password.
pub(crate) fn has_password(headers: &HeaderMap, body: &[u8]) -> bool {
    // JSON is recognized by its first byte, because curl and `fetch` declare other types by default.
    if matches!(body.trim_ascii_start(), [b'{' | b'[', ..]) {
        return has_password_member(body);
    }
    // A body without a `=` is no form, although curl declares any text as one.
    if !body.contains(&b'=') {
        return false;
    }
    !values_where(headers, body, &is_password_name).is_empty()
}

/// Returns whether a JSON document has a member that is named like a password.
///
/// This scans the document's strings instead of parsing it, so that no depth or size makes it expensive.
fn has_password_member(document: &[u8]) -> bool {
    let mut rest = document;
    while let Some(quote) = rest.iter().position(|byte| *byte == b'"') {
        let mut strings = serde_json::Deserializer::from_slice(&rest[quote..]).into_iter::<String>();
        let Some(Ok(string)) = strings.next() else { return false };
        rest = rest[quote + strings.byte_offset()..].trim_ascii_start();

        // Only a string that a colon follows is the name of a member.
        let Some(value) = rest.strip_prefix(b":") else { continue };

        // A member with `true` or `false` is a setting, as in `"passwordless": true`.
        let is_boolean = matches!(value.trim_ascii_start(), [b't' | b'f', ..]);
        if !is_boolean && is_password_name(string.as_bytes()) {
            return true;
        }
    }
    false
}

/// Returns whether a field with this name probably holds a password.
fn is_password_name(name: &[u8]) -> bool {
    let words = to_spaced_words(name);
    let has_term = PASSWORD_TERMS.iter().any(|term| words.contains(term));
    let is_abbreviation = words.ends_with("pwd") || words == " pass" || words == " pw";
    if !has_term && !is_abbreviation {
        return false;
    }

    let mut words_from_end = words.rsplit(' ');
    let last_word = words_from_end.next().unwrap_or_default();
    let word_before_last = words_from_end.next().unwrap_or_default();
    !PROPERTY_WORDS.contains(&last_word) && !SETTING_WORDS.contains(&word_before_last)
}

/// Returns the words of a name in lower case, each after a space.
///
/// Both `newPassword` and `new_password2` become `" new password"`.
fn to_spaced_words(name: &[u8]) -> String {
    let mut words = String::new();
    for chunk in name.chunk_by(|left, right| are_in_same_word(*left, *right)) {
        // Each digit and each separator is a chunk of its own.
        if !chunk[0].is_ascii_alphabetic() {
            continue;
        }
        words.push(' ');
        words.extend(chunk.iter().map(|letter| char::from(letter.to_ascii_lowercase())));
    }
    words
}

/// Returns whether two adjacent bytes belong to one word. A capital starts a new word, unless it follows a capital.
fn are_in_same_word(left: u8, right: u8) -> bool {
    if right.is_ascii_uppercase() {
        return left.is_ascii_uppercase();
    }
    left.is_ascii_alphabetic() && right.is_ascii_lowercase()
}
