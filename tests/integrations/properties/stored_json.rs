//! The fingerprint of a JSON body is what version 0.1.3 has stored for it.

use sha2::{Digest, Sha256};
use tower_idempotency::{Fingerprint, Fingerprinter};

use super::{fingerprints::fingerprint_by, json_oracle};

/// Characters at the edges of what the crate treats differently.
const CHARACTERS: &str = r#"a b ab aaaaaaaa ! # / é € \" \\ \/ \b \f \n \r \t \u0000 \u0008 \u000A \u000c \u001F \u0020
    \u0022 \u005C \u0061 \u007f \ud7ff \ue000 \uFB33 \ufdcf \ufdf0 \ufffd \ud83d\ude00 \udbff\udffd"#;
const RAW: [&str; 8] = [" ", "\x7f", "\u{d7ff}", "\u{e000}", "\u{fb33}", "\u{fffd}", "\u{1f600}", "\u{10fffd}"];
const REFUSED: [&str; 10] = [
    r"\ud800",
    r"\udc00",
    r"\ufdd0",
    r"\uffff",
    r"\ud83f\udffe",
    r"\u+041",
    "\x1f",
    "\u{fdef}",
    "\u{fffe}",
    "\u{1ffff}",
];
const DIGITS: [&str; 12] =
    ["1", "5", "9", "10", "25", "0", "00", "00000", "000000", "1234567", "99999999999999", "9007199254740993"];
const POWERS: [&str; 12] =
    ["e0", "E1", "e+02", "e-7", "e9", "e21", "e308", "e-324", "e400", "e2147483647", "e-2147483648", "e2147483648"];

/// Holds for the bytes themselves, for a document that is made of them, and for that with one byte changed.
pub(crate) fn holds(data: &[u8]) {
    variants(data).iter().for_each(|body| agrees(body));
}

pub(crate) fn variants(data: &[u8]) -> [Vec<u8>; 3] {
    let (mut choices, mut document) = (Choices(data.iter()), String::new());
    choices.value(0, &mut document);
    let mut changed = document.clone().into_bytes();
    let sum = data.iter().map(|byte| usize::from(*byte)).sum::<usize>();
    changed[sum % document.len()] = data.last().copied().unwrap_or_default();
    [data.to_vec(), document.into_bytes(), changed]
}

fn agrees(body: &[u8]) {
    let actual = |policy| fingerprint_by(policy, "/", "application/json", body);
    let text = String::from_utf8_lossy(body);

    let head = b"idk1\x04POST\x01/\0\0\0\x01\x10application/json\0";
    let expected = match json_oracle::canonical(body) {
        Some(canonical) => hash(&[head, canonical.as_bytes(), b"\x02"]),
        None => hash(&[head, body, b"\x01"]),
    };
    assert_eq!(actual(Fingerprinter::new().bytes().canonical_json()), expected, "{text}");

    let exact = json_oracle::exact(body);
    let (tag, form) = exact.as_ref().map_or((0, body), |exact| (1, exact.as_bytes()));
    let (head, end) = (b"idk1\0\0\x04POST\x01/\0", b"\x01\x10application/json\0\x05");
    let expected = hash(&[head, &[tag], &length(form.len()), form, end]);
    assert_eq!(actual(Fingerprinter::new()), expected, "{text}");
}

fn hash(parts: &[&[u8]]) -> Fingerprint {
    Fingerprint::from_bytes(Sha256::digest(parts.concat()).into())
}

/// Returns a length with seven bits in each byte.
fn length(bytes: usize) -> Vec<u8> {
    if bytes < 0x80 { vec![bytes as u8] } else { [vec![bytes as u8 | 0x80], length(bytes >> 7)].concat() }
}

/// Writes a document, and lets one byte make each choice.
struct Choices<'a>(std::slice::Iter<'a, u8>);

impl Choices<'_> {
    fn below(&mut self, limit: usize) -> usize {
        self.0.next().map_or(0, |byte| usize::from(*byte) % limit)
    }

    fn among<'a>(&mut self, texts: &[&'a str]) -> &'a str {
        texts[self.below(texts.len())]
    }

    fn space(&mut self, out: &mut String) {
        *out += self.among(&["", "", "", "", "", " ", "\r\n\t"]);
    }

    fn value(&mut self, depth: usize, out: &mut String) {
        self.space(out);
        match self.below(if depth < 4 { 8 } else { 5 }) {
            0 => *out += self.among(&["null", "true", "false"]),
            1 | 2 => self.number(out),
            3 | 4 => self.string(out),
            5 => self.items(['[', ']'], out, |choices, out| choices.value(depth + 1, out)),
            _ => self.items(['{', '}'], out, |choices, out| {
                choices.string(out);
                choices.space(out);
                out.push(':');
                choices.value(depth + 1, out);
            }),
        }
        self.space(out);
    }

    fn items(&mut self, [open, close]: [char; 2], out: &mut String, item: impl Fn(&mut Self, &mut String)) {
        out.push(open);
        self.space(out);
        for number in 0..self.below(5) {
            out.extend((number > 0).then_some(','));
            self.space(out);
            item(self, out);
        }
        out.push(close);
    }

    fn number(&mut self, out: &mut String) {
        *out += self.among(&["", "", "-"]);
        *out += self.among(&["0", "0", "1", "7", "120", "123456789012345"]);
        if !out.ends_with('0') && self.below(3) == 0 {
            *out += self.among(&DIGITS);
        }
        for piece in 0..self.below(4) {
            out.extend((piece == 0).then_some('.'));
            *out += self.among(&DIGITS);
        }
        if self.below(4) == 3 {
            *out += self.among(&POWERS);
        }
    }

    fn string(&mut self, out: &mut String) {
        let characters = Vec::from_iter(CHARACTERS.split_whitespace().chain(RAW));
        out.push('"');
        *out += self.among(&["", "", "a", "1234567", "a name that is longer than most pieces are"]);
        for _ in 0..self.below(4) {
            *out += if self.below(64) == 63 { self.among(&REFUSED) } else { self.among(&characters) };
        }
        out.push('"');
    }
}
