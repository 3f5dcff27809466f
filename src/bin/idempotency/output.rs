//! The output of the commands: lines for people or JSON for programs. Escape sequences in it cannot reach the terminal.

use std::{
    borrow::Cow,
    fmt::{Display, Write as _},
    io::{self, BufWriter, Stdout, Write},
    time::Duration,
};

use http::HeaderValue;
use serde_json::{Value, json};
use tower_idempotency::{
    IdempotencyKey, KeySyntax, Scope,
    store::{Phase, RecordId, Summary},
};

pub(crate) struct Output {
    out: BufWriter<Stdout>,
    pub(crate) is_json: bool,
}

impl Output {
    pub(crate) fn new(is_json: bool) -> Self {
        Self { out: BufWriter::new(io::stdout()), is_json }
    }

    /// Prints a line, or the document with `--json`.
    pub(crate) fn say(&mut self, line: &str, document: &Value) -> io::Result<()> {
        if self.is_json { self.document(document) } else { self.line(line) }
    }

    pub(crate) fn line(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.out, "{}", line.trim_end())
    }

    /// Prints a document as one line of ASCII. Other characters are escaped.
    pub(crate) fn document(&mut self, document: &Value) -> io::Result<()> {
        writeln!(self.out, "{}", ascii(&document.to_string()))
    }

    /// Prints bytes unchanged.
    pub(crate) fn raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Prints a line to standard error. Unlike `eprintln!`, it does not panic if nobody reads it, so the exit code stays
/// correct.
pub(crate) fn complain(line: impl Display) {
    let _ = writeln!(io::stderr(), "{line}");
}

fn ascii(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if character.is_ascii() && character != '\x7f' {
            text.push(character);
        } else {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let _ = write!(text, "\\u{unit:04x}");
            }
        }
    }
    text
}

/// Returns a text as one word. It is quoted and escaped if it is empty or contains spaces or invisible characters.
pub(crate) fn word(text: &str) -> Cow<'_, str> {
    let is_word = !text.is_empty() && !text.starts_with('"') && !text.contains(' ') && visible(text) == text;
    if is_word { Cow::Borrowed(text) } else { Cow::Owned(format!("{text:?}")) }
}

/// Escapes invisible characters, which could control a terminal.
pub(crate) fn visible(text: &str) -> String {
    let escaped = |character: char| match character {
        '\'' | '"' | '\\' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    text.chars().map(escaped).collect()
}

/// Formats a time as one word with two units at most: `1day2h`, `3m20s`, `450ms`.
pub(crate) fn span(time: Duration) -> String {
    if time == Duration::MAX {
        return "forever".to_owned();
    }
    let millis = if time < Duration::from_secs(1) { time.subsec_millis() } else { 0 };
    let time = Duration::new(time.as_secs(), millis * 1_000_000);
    humantime::format_duration(time).to_string().split(' ').take(2).collect()
}

/// Returns the seconds as a JSON number, exact to the millisecond; null means forever.
pub(crate) fn seconds(time: Duration) -> Value {
    if time == Duration::MAX { Value::Null } else { Value::from(time.as_millis() as f64 / 1000.0) }
}

/// Parses a key as the client sent it: plain text, or a string in double quotes.
pub(crate) fn key(text: &str) -> Result<IdempotencyKey, String> {
    if !text.starts_with('"') {
        return IdempotencyKey::from_stored(text).map_err(|error| error.to_string());
    }
    let line = HeaderValue::from_str(text).map_err(|error| error.to_string())?;
    KeySyntax::new().max_length(1024).parse([&line]).map_err(|error| error.to_string())
}

/// Formats a key so that [`key`] can parse it. It is in double quotes if it contains a space or starts with a quote.
pub(crate) fn shown(key: &IdempotencyKey) -> Cow<'_, str> {
    let text = key.as_str();
    if text.contains(' ') || text.starts_with('"') {
        Cow::Owned(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")))
    } else {
        Cow::Borrowed(text)
    }
}

/// Returns the column headings of [`row`].
pub(crate) fn heading() -> String {
    columns(["STATUS", "ATTEMPT", "AGE", "LEASE", "RESPONSE", "EXPIRES", "KEY", "SCOPE"])
}

/// Returns a row with one word in each column.
pub(crate) fn row(record: &Summary) -> String {
    let (lease, response) = match record.phase {
        Phase::InFlight { lease_left } => (span(lease_left), "-".into()),
        Phase::Abandoned { since } => (format!("-{}", span(since)), "-".into()),
        Phase::Completed { status, .. } => ("-".into(), status.as_str().to_owned()),
    };
    columns([
        status(&record.phase),
        &record.attempt.to_string(),
        &record.age.map_or("-".to_owned(), span),
        &lease,
        &response,
        &span(record.expires_in),
        &shown(&record.key),
        &scope(record.scope.as_ref()),
    ])
}

fn columns([status, attempt, age, lease, response, expires, key, scope]: [&str; 8]) -> String {
    format!("{status:<10} {attempt:<7} {age:<8} {lease:<8} {response:<8} {expires:<8} {key:<36} {scope}")
}

/// Formats a scope as one word; `-` means that the service sets no scope.
pub(crate) fn scope(scope: Option<&Scope>) -> Cow<'_, str> {
    match scope.map(Scope::as_str) {
        None => Cow::Borrowed("(over-512-bytes)"),
        Some("") => Cow::Borrowed("-"),
        Some("-") => Cow::Borrowed("\"-\""),
        Some(text) => word(text),
    }
}

/// Describes a record without its response.
pub(crate) fn record(record: &Summary) -> Value {
    let id = record.scope.clone().map(|scope| RecordId::new(scope, record.key.clone()));
    let mut document = json!({
        "scope": record.scope.as_ref().map(Scope::as_str),
        "key": record.key.as_str(),
        "key_hash": id.map(|id| id.key_hash()),
        "status": status(&record.phase),
        "attempt": record.attempt,
        "age_seconds": record.age.map(seconds),
        "expires_in_seconds": seconds(record.expires_in),
    });
    match record.phase {
        Phase::InFlight { lease_left } => document["lease_left_seconds"] = seconds(lease_left),
        Phase::Abandoned { since } => document["abandoned_for_seconds"] = seconds(since),
        Phase::Completed { status, bytes } => {
            document["response_status"] = status.as_u16().into();
            document["response_bytes"] = bytes.into();
        }
    }
    document
}

fn status(phase: &Phase) -> &'static str {
    match phase {
        Phase::InFlight { .. } => "in-flight",
        Phase::Abandoned { .. } => "abandoned",
        Phase::Completed { .. } => "completed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_seen_is_escaped() {
        for text in ["tenant-42", "größe", "a'b\\c", "{\"a\":1}"] {
            assert_eq!(word(text), text);
        }
        for (text, shown) in [
            ("", r#""""#),
            ("a b", r#""a b""#),
            ("\"a\"", r#""\"a\"""#),
            ("\x1b[2J", r#""\u{1b}[2J""#),
            ("\u{9b}2J", r#""\u{9b}2J""#),
            ("a\u{202e}b", r#""a\u{202e}b""#),
            ("a\nb", r#""a\nb""#),
        ] {
            assert_eq!(word(text), shown);
        }
        assert_eq!(ascii("\"\u{9b}é\u{1f600}\x7f\""), r#""\u009b\u00e9\ud83d\ude00\u007f""#);
    }

    #[test]
    fn a_time_is_one_word() {
        let shown = |millis| span(Duration::from_millis(millis));
        assert_eq!([0, 450, 3200, 200_500, 93_784_000].map(shown), ["0s", "450ms", "3s", "3m20s", "1day2h"]);
        assert_eq!(span(Duration::MAX), "forever");
        assert_eq!(seconds(Duration::from_micros(1_234_567)), 1.234);
    }

    #[test]
    fn a_key_that_was_shown_can_be_given() {
        for text in ["abc", "order 7001", "\"abc\"", "\"", "a\"b\\c", "\\ \"", " a", &"a\" ".repeat(80)] {
            let given = IdempotencyKey::new(text).unwrap();
            assert_eq!(key(&shown(&given)).unwrap(), given, "{text}");
        }
        assert_eq!(key("\"abc\"").unwrap().as_str(), "abc");
        assert!(key("\"abc").is_err());
        assert!(key("").is_err());
    }
}
