//! Finds fields that are named like a password in a JSON or form body.

use http::HeaderMap;

use super::form::values_where;

/// A term may be a part of a word, as in `newpassword`. If it is split, `pass` has to be a whole word.
const TERMS: [&str; 8] =
    ["password", "passwd", "passphrase", "passcode", " pass word", " pass wd", " pass phrase", " pass code"];

/// Last words that only describe a password, as in `password_changed_at`. Any other word may name the password itself.
const PROPERTIES: &str = "age at attempts changed count date days email enabled expiration expires expiry hint id \
    length link method on passwordless policy required strength time token updated url";

/// Words that make a setting of the last word, as in `show_password`.
const SETTINGS: &str = "forgot generate has remember require requires show";

/// Returns whether a body has a password field. JSON is recognized by its first byte, because curl and `fetch` declare
/// other types by default.
pub(crate) fn has_password(headers: &HeaderMap, body: &[u8]) -> bool {
    match body.trim_ascii_start() {
        [b'{' | b'[', ..] => has_password_member(body),
        // Without a `=`, the body is text that curl has declared as a form.
        _ => body.contains(&b'=') && !values_where(headers, body, &is_password).is_empty(),
    }
}

/// Scans the strings of a JSON document instead of parsing it, so that no depth or size makes it expensive.
fn has_password_member(mut rest: &[u8]) -> bool {
    while let Some(start) = rest.iter().position(|byte| *byte == b'"') {
        let mut strings = serde_json::Deserializer::from_slice(&rest[start..]).into_iter::<String>();
        let Some(Ok(name)) = strings.next() else { return false };
        rest = rest[start + strings.byte_offset()..].trim_ascii_start();
        // `true` and `false` are settings, as in `"passwordless": true`.
        if let Some(value) = rest.strip_prefix(b":")
            && !matches!(value.trim_ascii_start(), [b't' | b'f', ..])
            && is_password(name.as_bytes())
        {
            return true;
        }
    }
    false
}

fn is_password(name: &[u8]) -> bool {
    let name = words(name);
    let mut from_end = name.rsplit(' ');
    let mut next_is_in = |list: &str| from_end.next().is_some_and(|word| list.split(' ').any(|other| other == word));
    (TERMS.iter().any(|term| name.contains(term)) || name.ends_with("pwd") || matches!(&*name, " pass" | " pw"))
        && !next_is_in(PROPERTIES)
        && !next_is_in(SETTINGS)
}

/// Returns the words of a name in lower case, each after a space, for both `newPassword` and `new_password2`.
fn words(name: &[u8]) -> String {
    let is_one_word = |left: &u8, right: &u8| match right.is_ascii_uppercase() {
        true => left.is_ascii_uppercase(),
        false => left.is_ascii_alphabetic() && right.is_ascii_lowercase(),
    };
    let words = name.chunk_by(is_one_word).filter(|word| word[0].is_ascii_alphabetic());
    words.flat_map(|word| b" ".iter().chain(word)).map(|letter| char::from(letter.to_ascii_lowercase())).collect()
}
