//! Quotes and escapes client-supplied text, so that neither a shell nor a terminal interprets it.

use http::HeaderValue;
use tower_idempotency::{IdempotencyKey, KeySyntax, Scope};

/// Returns a text as one word of a POSIX shell.
pub(crate) fn word(text: &str) -> String {
    let is_bare = |character: char| character.is_alphanumeric() || "-_.,:/@%+=".contains(character);
    if !text.chars().all(is_printable) {
        format!("$'{}'", text.chars().map(escape_for_shell).collect::<String>())
    } else if !text.is_empty() && !text.starts_with('=') && text.chars().all(is_bare) {
        text.to_owned()
    } else if !text.contains(['$', '`', '\\', '"', '!']) {
        format!("\"{text}\"")
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Escapes a character within `$'…'`. Quotes are in octal too, so an older shell without this form still reads text.
fn escape_for_shell(character: char) -> String {
    match character {
        // No argument can contain it. A shell would cut the word there, and the rest could be another tenant's scope.
        '\0' => r"\\0".to_owned(),
        _ if is_printable(character) && !['\'', '\\'].contains(&character) => character.to_string(),
        _ => character.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect(),
    }
}

fn is_printable(character: char) -> bool {
    if character.is_ascii() {
        return !character.is_ascii_control();
    }
    // After a letter, because a combining mark is escaped at the start of a text.
    format!("a{character}").escape_debug().count() == 2
}

/// Escapes invisible characters, which could control a terminal.
pub(crate) fn visible(text: &str) -> String {
    let escape = |character: char| match is_printable(character) {
        true => character.to_string(),
        false => character.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

/// Escapes invisible characters except line breaks.
pub(crate) fn visible_lines(text: &str) -> String {
    text.split('\n').map(visible).collect::<Vec<_>>().join("\n")
}

/// Formats a scope as one word; `-` means that the service sets no scope.
pub(crate) fn scope(scope: Option<&Scope>) -> String {
    match scope.map(Scope::as_str) {
        None => word("(over-512-bytes)"),
        Some("") => "-".to_owned(),
        Some("-") => "\"-\"".to_owned(),
        Some(text) => word(text),
    }
}

/// Formats a key as one word.
pub(crate) fn key(key: &IdempotencyKey) -> String {
    word(&argument(key))
}

/// Returns the argument from which [`parse_key`] gets this key, and which does not look like an option.
fn argument(key: &IdempotencyKey) -> String {
    match key.as_str() {
        text if text.starts_with(['"', '-']) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
        text => text.to_owned(),
    }
}

/// Parses a key as the client sent it: plain text, or a string in double quotes.
pub(crate) fn parse_key(text: &str) -> Result<IdempotencyKey, String> {
    if !text.starts_with('"') {
        return IdempotencyKey::from_stored(text).map_err(|error| error.to_string());
    }
    let line = HeaderValue::from_str(text).map_err(|error| error.to_string())?;
    KeySyntax::new().max_length(1024).parse([&line]).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_is_quoted_and_escaped_as_far_as_necessary() {
        for (text, shown) in [
            ("tenant-42", "tenant-42"),
            ("größe", "größe"),
            ("", r#""""#),
            ("a b", r#""a b""#),
            ("a'b\\c", r"'a'\''b\c'"),
            ("\x1b[2J'", r"$'\033[2J\047'"),
            ("\u{9b}\u{202e}\n", r"$'\302\233\342\200\256\012'"),
            ("a\0b", r"$'a\\0b'"),
        ] {
            assert_eq!(word(text), shown);
        }
    }

    #[test]
    fn a_key_that_was_shown_can_be_given() {
        for text in ["abc", "order 7001", "\"abc\"", "\"", "a\"b\\c", "\\ \"", " a", &"a\" ".repeat(80)] {
            let given = IdempotencyKey::new(text).unwrap();
            assert_eq!(parse_key(&argument(&given)).unwrap(), given, "{text}");
        }
        assert_eq!(parse_key("\"abc\"").unwrap().as_str(), "abc");
        assert!(parse_key("\"abc").is_err());
        assert!(parse_key("").is_err());
    }
}
