//! Quotes and escapes client-supplied text, so that neither a shell nor a terminal interprets it.
//!
//! Operators paste the keys and scopes that the CLI prints into further commands, so every command formats them with
//! [`key`], [`scope`] or [`word`]. Free text, such as a server's error message, goes through [`visible`].

use http::HeaderValue;
use tower_idempotency::{IdempotencyKey, KeySyntax, Scope};

/// The length of the longest key that a service can be configured to accept.
const MAX_KEY_LENGTH: usize = 1024;

/// Formats a key as one shell word, which [`parse_key`] reads back as the same key.
pub(crate) fn key(key: &IdempotencyKey) -> String {
    word(&key_argument(key))
}

/// Returns the command-line argument that stands for a key.
fn key_argument(key: &IdempotencyKey) -> String {
    let text = key.as_str();

    // `parse_key` would take a leading quote for syntax, and clap would take a leading hyphen for an option.
    if text.starts_with(['"', '-']) {
        let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
        return format!("\"{escaped}\"");
    }
    text.to_owned()
}

/// Parses a key as the client sent it: plain text, or a string in double quotes.
pub(crate) fn parse_key(text: &str) -> Result<IdempotencyKey, String> {
    if !text.starts_with('"') {
        return IdempotencyKey::from_stored(text).map_err(|error| error.to_string());
    }
    let header = HeaderValue::from_str(text).map_err(|error| error.to_string())?;
    KeySyntax::new().max_length(MAX_KEY_LENGTH).parse([&header]).map_err(|error| error.to_string())
}

/// Formats a scope as one shell word, in which `-` means that the service sets no scope.
///
/// `None` stands for a scope that a listing has omitted because it is too long.
pub(crate) fn scope(scope: Option<&Scope>) -> String {
    match scope.map(Scope::as_str) {
        None => word("(over-512-bytes)"),
        Some("") => "-".to_owned(),
        Some("-") => "\"-\"".to_owned(),
        Some(text) => word(text),
    }
}

/// Formats text as one word of a POSIX shell, with the simplest quoting that is safe.
pub(crate) fn word(text: &str) -> String {
    if !text.chars().all(is_printable) {
        let escaped: String = text.chars().map(escape_for_shell).collect();
        return format!("$'{escaped}'");
    }

    let needs_quotes = text.is_empty() || text.starts_with('=') || !text.chars().all(is_safe_without_quotes);
    if !needs_quotes {
        return text.to_owned();
    }

    // A shell interprets these characters even within double quotes.
    let needs_single_quotes = text.contains(['$', '`', '\\', '"', '!']);
    if needs_single_quotes { format!("'{}'", text.replace('\'', r"'\''")) } else { format!("\"{text}\"") }
}

fn is_safe_without_quotes(character: char) -> bool {
    character.is_alphanumeric() || "-_.,:/@%+=".contains(character)
}

/// Escapes a character for use within `$'…'`.
fn escape_for_shell(character: char) -> String {
    // No argument can contain a NUL. A shell would cut the word there, and the rest could be another tenant's scope.
    if character == '\0' {
        return r"\\0".to_owned();
    }

    // Quotes are written in octal too, so that an older shell without `$'…'` still reads the word as text.
    let is_special = matches!(character, '\'' | '\\');
    if is_printable(character) && !is_special {
        return character.to_string();
    }
    character.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect()
}

/// Escapes invisible characters, which could control a terminal.
pub(crate) fn visible(text: &str) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if is_printable(character) {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_debug());
        }
    }
    escaped
}

/// Escapes invisible characters except line breaks.
pub(crate) fn visible_lines(text: &str) -> String {
    text.split('\n').map(visible).collect::<Vec<_>>().join("\n")
}

fn is_printable(character: char) -> bool {
    if character.is_ascii() {
        return !character.is_ascii_control();
    }

    // `escape_debug` leaves printable characters as they are. It also escapes a combining mark at the start of a text,
    // so the character is tested after a letter.
    format!("a{character}").escape_debug().count() == 2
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
            assert_eq!(parse_key(&key_argument(&given)).unwrap(), given, "{text}");
        }
        assert_eq!(parse_key("\"abc\"").unwrap().as_str(), "abc");
        assert!(parse_key("\"abc").is_err());
        assert!(parse_key("").is_err());
    }
}
