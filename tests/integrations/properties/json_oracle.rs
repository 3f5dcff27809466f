//! The canonical forms of JSON as version 0.1.3 computes them.
//!
//! Stored fingerprints depend on each byte, so the crate has to agree with this code. Never change it.

use std::{borrow::Cow, fmt::Write, ops::Range};

use serde_json::Deserializer;

/// The maximum nesting depth of arrays and objects.
const MAX_DEPTH: usize = 128;

/// Returns the canonical form of a document, or `None` if it has none that is safe to compare.
///
/// That is the case if the document is not valid JSON in UTF-8, has text after its value, repeats a member name in an
/// object, contains a lone surrogate or a noncharacter (RFC 7493), has more than 128 levels, or contains a number that
/// a double cannot represent exactly.
pub(super) fn canonical(document: &[u8]) -> Option<String> {
    rewrite(document, |sent, double, out| {
        let mut buffer = ryu_js::Buffer::new();
        let shortest = buffer.format(double);
        (Decimal::parse(sent)? == Decimal::parse(shortest)?).then(|| out.push_str(shortest))
    })
}

/// Like [`canonical`], but writes each number as its exact decimal value, so it need not fit a double.
pub(super) fn exact(document: &[u8]) -> Option<String> {
    rewrite(document, |sent, _, out| {
        let Decimal { is_negative, digits, point } = Decimal::parse(sent)?;
        out.extend([if is_negative { "-." } else { "." }, &digits, "e"]);
        write!(out, "{point}").ok()
    })
}

/// Gets the text of a number and its nearest double. Writes its one form, if it has one.
type WriteNumber = fn(&str, f64, &mut String) -> Option<()>;

fn rewrite(document: &[u8], write_number: WriteNumber) -> Option<String> {
    let (rest, out) = (str::from_utf8(document).ok()?, String::with_capacity(document.len()));
    let mut scanner = Scanner { rest, out, members: Vec::new(), write_number };
    scanner.value(0)?;
    scanner.skip_whitespace();
    scanner.rest.is_empty().then_some(scanner.out)
}

/// Reads from `rest`, and writes the canonical form to `out`.
struct Scanner<'a> {
    rest: &'a str,
    out: String,
    /// The members of all open objects: the name of each, and where the whole member stands in `out`.
    members: Vec<(Cow<'a, str>, Range<usize>)>,
    write_number: WriteNumber,
}

impl<'a> Scanner<'a> {
    /// Reads a value that is nested in `depth` others.
    fn value(&mut self, depth: usize) -> Option<()> {
        self.skip_whitespace();
        match self.rest.as_bytes().first()? {
            b'{' if depth < MAX_DEPTH => self.object(depth + 1),
            b'[' if depth < MAX_DEPTH => self.items(['[', ']'], |scanner| scanner.value(depth + 1)),
            b'"' => self.string().map(drop),
            b'-' | b'0'..=b'9' => self.number(),
            _ => {
                let word = ["true", "false", "null"].into_iter().find(|word| self.rest.starts_with(word))?;
                self.rest = &self.rest[word.len()..];
                self.out.push_str(word);
                Some(())
            }
        }
    }

    /// Writes the members as they come, and then sorts them by the UTF-16 code units of their names (RFC 8785, section
    /// 3.2.3). Returns `None` if a name is repeated.
    fn object(&mut self, depth: usize) -> Option<()> {
        let (first, start) = (self.members.len(), self.out.len());
        self.items(['{', '}'], |scanner| {
            scanner.skip_whitespace();
            let start = scanner.out.len();
            let name = scanner.string()?;
            scanner.copy(':')?;
            scanner.value(depth)?;
            scanner.members.push((name, start..scanner.out.len()));
            Some(())
        })?;
        let members = &mut self.members[first..];
        members.sort_unstable_by(|(one, _), (other, _)| one.encode_utf16().cmp(other.encode_utf16()));
        if members.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            return None;
        }
        let unsorted = self.out.split_off(start);
        self.out.push('{');
        for (number, (_, place)) in self.members.drain(first..).enumerate() {
            self.out.extend((number > 0).then_some(','));
            self.out.push_str(&unsorted[place.start - start..place.end - start]);
        }
        self.out.push('}');
        Some(())
    }

    /// Reads the items between two brackets, which are separated by commas.
    fn items(&mut self, [open, close]: [char; 2], mut item: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.copy(open)?;
        if self.copy(close).is_some() {
            return Some(());
        }
        loop {
            item(self)?;
            if self.copy(',').is_none() {
                return self.copy(close);
            }
        }
    }

    /// Reads a string, and returns its text. Returns `None` if it is malformed or not I-JSON (RFC 7493, section 2.1).
    fn string(&mut self) -> Option<Cow<'a, str>> {
        let inside = self.rest.strip_prefix('"')?;
        let length = inside.bytes().position(|byte| matches!(byte, b'"' | b'\\' | ..b' ' | 0x80..))?;
        // ASCII without escapes is its own canonical form.
        if inside.as_bytes()[length] == b'"' {
            self.out.push_str(&self.rest[..length + 2]);
            self.rest = &inside[length + 1..];
            return Some(Cow::Borrowed(&inside[..length]));
        }
        let mut strings = Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = &self.rest[strings.byte_offset()..];
        self.out.push_str(&serde_json::to_string(&text).ok()?);
        let is_noncharacter = |char| u32::from(char) & 0xFFFE == 0xFFFE || matches!(char, '\u{FDD0}'..='\u{FDEF}');
        (!text.contains(is_noncharacter)).then_some(Cow::Owned(text))
    }

    /// Reads a number. Returns `None` if it is malformed or cannot be written.
    fn number(&mut self) -> Option<()> {
        let is_part = |byte: &u8| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E');
        let (sent, behind) = self.rest.split_at(self.rest.bytes().take_while(is_part).count());
        self.rest = behind;
        (self.write_number)(sent, sent.parse().ok()?, &mut self.out)
    }

    /// Skips whitespace, and copies the expected character.
    fn copy(&mut self, expected: char) -> Option<()> {
        self.skip_whitespace();
        self.rest = self.rest.strip_prefix(expected)?;
        self.out.push(expected);
        Some(())
    }

    fn skip_whitespace(&mut self) {
        while let [b' ' | b'\t' | b'\n' | b'\r', ..] = self.rest.as_bytes() {
            self.rest = &self.rest[1..];
        }
    }
}

/// The value of a number. Zero is the default, whatever its sign and exponent.
#[derive(Default, PartialEq)]
struct Decimal<'a> {
    is_negative: bool,
    /// Without leading and trailing zeros.
    digits: Cow<'a, str>,
    /// How many digits stand before the decimal point.
    point: i64,
}

impl<'a> Decimal<'a> {
    /// Returns `None` for malformed numbers (RFC 8259, section 6) that Rust would accept.
    fn parse(text: &'a str) -> Option<Self> {
        let (mantissa, power) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let unsigned = mantissa.trim_start_matches('-');
        let (whole, fraction) = unsigned.split_once(['.']).unwrap_or((unsigned, "0"));
        if whole.is_empty() || fraction.is_empty() || whole.len() > 1 && whole.starts_with('0') {
            return None;
        }
        let (digits, point): (Cow<'_, str>, _) = match (whole, fraction.trim_end_matches('0')) {
            ("0", "") => return Some(Self::default()),
            ("0", fraction) => {
                let digits = fraction.trim_start_matches('0');
                (digits.into(), digits.len() as i64 - fraction.len() as i64)
            }
            (_, "") => (whole.trim_end_matches('0').into(), whole.len() as i64),
            (_, fraction) => ([whole, fraction].concat().into(), whole.len() as i64),
        };
        // No double has an exponent that does not fit into this type.
        let power = i64::from(power.parse::<i32>().ok()?);
        Some(Self { is_negative: mantissa != unsigned, digits, point: point + power })
    }
}
