//! The canonical form of a JSON document (RFC 8785).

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

#[cfg(test)]
mod tests {
    use std::{env, fs, path::PathBuf};

    use super::*;

    #[track_caller]
    fn check(document: &str, expected: Option<&str>) {
        assert_eq!(canonical(document.as_bytes()).as_deref(), expected, "{document}");
    }

    #[test]
    fn whitespace_is_left_out_and_members_are_sorted_by_utf_16_code_units() {
        check(" { \"b\" : [ 1 , { } , [\t] ] ,\r\n \"a\" : null }\n", Some(r#"{"a":null,"b":[1,{},[]]}"#));
        check(r#"{"a":1,"":2,"aa":3,"a!":4,"a#":5}"#, Some(r##"{"":2,"a":1,"a!":4,"a#":5,"aa":3}"##));
        check(r#"{"b":1,"\"":2,"\\":3,"!":4,"\u0000":5}"#, Some(r#"{"\u0000":5,"!":4,"\"":2,"\\":3,"b":1}"#));
        // U+1F600 is D83D DE00 in UTF-16 and so comes before U+FB33, though its code point is higher.
        check(
            r#"{"\ufb33":1,"\ud83d\ude00":2,"\u20ac":3,"\r":4}"#,
            Some("{\"\\r\":4,\"€\":3,\"\u{1f600}\":2,\"\u{fb33}\":1}"),
        );
    }

    #[test]
    fn strings_have_one_form() {
        check(r#""\u0041\u00e9\u20AC\/\u0022\u005c""#, Some(r#""Aé€/\"\\""#));
        check(r#""\u0008\u0009\u000a\u000c\u000d\u000B\u001F\u007f""#, Some("\"\\b\\t\\n\\f\\r\\u000b\\u001f\u{7f}\""));
    }

    #[test]
    fn a_member_name_that_is_there_twice_is_refused() {
        check(r#"{"b":0,"a":1,"c":2,"\u0061":1}"#, None);
        check(r#"[{"x":{"a":1,"b":2,"a":3}}]"#, None);
        check(r#"{"a":{"a":1},"b":{"a":1}}"#, Some(r#"{"a":{"a":1},"b":{"a":1}}"#));
    }

    #[test]
    fn lone_surrogates_and_noncharacters_are_refused() {
        for text in r"\ud800 \udfff \ud83d\u0041 \ude00\ud83d \ufffe \uFFFF \ufdd0 \ufdef \ud83f\udffe".split(' ') {
            check(&format!("\"{text}\""), None);
            check(&format!("{{\"{text}\":1}}"), None);
        }
        check("\"\u{10ffff}\"", None);
        check("\"\u{fffd}\u{fdf0}\\uffef\"", Some("\"\u{fffd}\u{fdf0}\u{ffef}\""));
    }

    #[test]
    fn what_is_no_json_is_refused() {
        let structures = r#"{ } [ [1 [1, [1,] [,1] {"a"} {"a":} {"a":1,} {,} {a:1} {1:1} nul True truefalse "a "\x""#;
        let numbers = "- +1 01 -01 1. .5 -.5 1e 1e+ 1.e1 0x1 1_0 1-2 NaN Infinity";
        let others =
            ["", " ", "[1 2]", "{\"a\" 1}", "{\"a\":1 \"b\":2}", "1 2", "{} x", "\"\t\"", "\u{feff}1", "\u{a0}1"];
        for text in structures.split(' ').chain(numbers.split(' ')).chain(others) {
            check(text, None);
        }
        assert_eq!(canonical(b"\"\xff\""), None);
    }

    #[test]
    fn nesting_is_read_to_128_levels() {
        let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
        check(&nested(128), Some(&nested(128)));
        check(&nested(129), None);
        check(&format!("{}1{}", "{\"a\":".repeat(129), "}".repeat(129)), None);
        check(&"[".repeat(1_000_000), None);
    }

    #[test]
    fn numbers_are_written_as_ecmascript_does() {
        let zeros = "0".repeat(100_000);
        for (sent, expected) in [
            ("-0.0e-7", "0"),
            ("0e99999999999999999999", "0"),
            ("10.50", "10.5"),
            ("1E2", "100"),
            ("1000e-1", "100"),
            ("0.000001", "0.000001"),
            ("0.0000001", "1e-7"),
            ("1e20", "100000000000000000000"),
            ("1000000000000000000000", "1e+21"),
            ("9007199254740992", "9007199254740992"),
            ("5e-324", "5e-324"),
            (&format!("1{zeros}e-100000"), "1"),
            (&format!("0.{zeros}1e100001"), "1"),
        ] {
            check(sent, Some(expected));
        }
    }

    #[test]
    fn a_number_that_a_double_does_not_hold_exactly_is_refused() {
        // Of two shortest forms of a double, only that of ECMAScript is canonical: the last one here is the other.
        let near = "0.1000000000000000055511151231257827021181583404541015625 333333333.33333329 34230274051075.063";
        let large = "9007199254740993 123456789012345678901 1.7976931348623158e308 1e400 -1e400 1e99999999999999999999";
        let small = "1e-400 4e-324 1e-99999999999999999999";
        for sent in [near, large, small].into_iter().flat_map(|numbers| numbers.split(' ')) {
            check(sent, None);
        }
        check(&format!("1.{}1", "0".repeat(100_000)), None);
    }

    #[test]
    #[ignore = "needs the vectors of RFC 8785 in $TOWER_IDEMPOTENCY_VECTORS/jcs"]
    fn public_vectors_have_their_canonical_form() {
        // The one number in these documents that no double holds exactly, and the double that is meant.
        const INEXACT: (&str, &str) = ("333333333.33333329", "333333333.3333333");
        let vectors = env::var_os("TOWER_IDEMPOTENCY_VECTORS").expect("TOWER_IDEMPOTENCY_VECTORS names a folder");
        let folder = PathBuf::from(vectors).join("jcs");
        assert!(folder.is_dir(), "there is no folder {}", folder.display());
        let mut checked = 0;
        for input in fs::read_dir(folder.join("input")).unwrap() {
            let input = input.unwrap().path();
            let output = fs::read_to_string(folder.join("output").join(input.file_name().unwrap())).unwrap();
            let (document, output) = (fs::read_to_string(&input).unwrap(), output.trim_end_matches('\n'));
            if document.contains(INEXACT.0) {
                check(&document, None);
            }
            check(&document.replace(INEXACT.0, INEXACT.1), Some(output));
            check(output, Some(output));
            checked += 1;
        }
        assert!(checked >= 6, "only {checked} documents were checked");
    }

    // That all spellings of a document agree, and no two documents, is a property in `tests/properties`.
    #[test]
    fn every_finite_double_in_any_notation_agrees_with_itself() {
        let canonical = |text: &str| canonical(text.as_bytes());
        // All exponents, each with many mantissas: steps of an odd number meet each pattern of bits once.
        let bits = (0..10_000_u64).map(|step| step.wrapping_mul(0x9E37_79B9_7F4A_7C15));
        let subnormal = (0..1_000_u64).map(|step| step.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 12);
        for double in bits.chain(subnormal).map(f64::from_bits).filter(|double| double.is_finite()) {
            let shortest = ryu_js::Buffer::new().format_finite(double).to_owned();
            assert_eq!(canonical(&shortest).as_ref(), Some(&shortest));
            assert_eq!(shortest.parse(), Ok(double));
            // Of two shortest forms, Rust may take the one that ECMAScript does not; then the raw bytes decide.
            if let Some(plain) = canonical(&double.to_string()) {
                assert_eq!(plain, shortest);
                assert_eq!(canonical(&format!("{double:e}").to_uppercase()), Some(shortest));
            }
        }
    }
}
