//! The strings of a JSON document: which characters have to be rewritten, and how names sort.

use std::{borrow::Cow, io::Write};

/// The name of a member. Names sort by their UTF-16 code units (RFC 8785, section 3.2.3).
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name<'a> {
    /// The first eight of `bytes`, which nearly always decide.
    start: u64,
    bytes: Cow<'a, [u8]>,
}

/// A character that is not [plain](skip_plain).
pub(super) enum Character {
    /// It is canonical as it was sent.
    AsSent,
    /// It was sent as an escape that may not be the canonical one.
    Escaped(char),
}

impl<'a> Name<'a> {
    /// Takes a string with its quotes, all of whose characters are [plain](skip_plain).
    #[inline(always)]
    pub(super) fn plain(quoted: &'a [u8]) -> Self {
        Self::new(Cow::Borrowed(&quoted[1..quoted.len() - 1]))
    }

    /// Takes any string with its quotes.
    pub(super) fn decode(quoted: &[u8]) -> Option<Self> {
        // UTF-8 sorts like UTF-16, except that U+E000 to U+FFFF have to come last. They begin with these two bytes.
        let last = |byte| if matches!(byte, 0xEE | 0xEF) { byte + 0x10 } else { byte };
        Some(Self::new(serde_json::from_slice::<String>(quoted).ok()?.bytes().map(last).collect()))
    }

    #[inline(always)]
    fn new(bytes: Cow<'a, [u8]>) -> Self {
        let start = match bytes.first_chunk() {
            Some(first) => u64::from_be_bytes(*first),
            None => bytes.iter().rev().fold(0, |start, byte| start >> 8 | u64::from(*byte) << 56),
        };
        Self { start, bytes }
    }
}

impl Character {
    /// Reads the character with which valid UTF-8 begins, and returns its length too. Returns `None` if it is malformed
    /// or not I-JSON (RFC 7493, section 2.1).
    pub(super) fn read(text: &[u8]) -> Option<(Self, usize)> {
        match text {
            [b'\\', b'"' | b'\\' | b'b' | b'f' | b'n' | b'r' | b't', ..] => Some((Self::AsSent, 2)),
            [b'\\', b'/', ..] => Some((Self::Escaped('/'), 2)),
            [b'\\', ..] => {
                let first = code_unit(text)?;
                let second = text.get(ESCAPE..).and_then(code_unit);
                let character = char::decode_utf16([first].into_iter().chain(second)).next()?.ok()?;
                is_allowed(character).then_some((Self::Escaped(character), ESCAPE * character.len_utf16()))
            }
            [first @ HIGH..=u8::MAX, ..] => {
                let bytes = text.get(..first.leading_ones() as usize)?;
                str::from_utf8(bytes).ok()?.chars().all(is_allowed).then_some((Self::AsSent, bytes.len()))
            }
            _ => None,
        }
    }
}

/// The length of an escape such as `\u00e9`.
const ESCAPE: usize = 6;

/// From this first byte on, a character in UTF-8 may be a noncharacter, or sort differently in UTF-16.
const HIGH: u8 = 0xEE;

/// Reads the escape with which a text begins.
fn code_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.first_chunk::<4>()?;
    digits.iter().try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
}

/// Returns `false` for a noncharacter.
fn is_allowed(character: char) -> bool {
    u32::from(character) & 0xFFFE != 0xFFFE && !matches!(character, '\u{FDD0}'..='\u{FDEF}')
}

/// Writes a character of a string (RFC 8785, section 3.2.2.2).
pub(super) fn write(character: char, out: &mut Vec<u8>) {
    match character {
        '"' | '\\' => out.extend([b'\\', character as u8]),
        '\x08' => out.extend(br"\b"),
        '\t' => out.extend(br"\t"),
        '\n' => out.extend(br"\n"),
        '\x0c' => out.extend(br"\f"),
        '\r' => out.extend(br"\r"),
        ..' ' => write!(out, "\\u{:04x}", character as u8).expect("a vector takes all bytes"),
        _ => out.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// Returns the position of the next byte that is not plain, or the end. Plain bytes are canonical and sort as they are.
/// The others are quotes, backslashes, control characters, and those from [`HIGH`] on.
#[inline(always)]
pub(super) fn skip_plain(text: &[u8], mut at: usize) -> usize {
    // Eight bytes are tested at once. `below` sets the highest bit of the first byte that is below a limit, and of no
    // byte before it.
    const EACH: u64 = u64::MAX / 0xFF;
    let each = |byte: u8| EACH * u64::from(byte);
    let below = |word: u64, limit: u8| word.wrapping_sub(each(limit)) & !word;
    while let Some(chunk) = text[at..].first_chunk() {
        let word = u64::from_le_bytes(*chunk);
        // Changing one bit swaps the quote with the space, and keeps the control characters below it.
        let quotes_and_controls = below(word ^ each(b'"' ^ b' '), b' ' + 1);
        let found = (quotes_and_controls | below(word ^ each(b'\\'), 1) | below(!word, !HIGH + 1)) & each(0x80);
        if found != 0 {
            return at + found.trailing_zeros() as usize / 8;
        }
        at += 8;
    }
    at + text[at..].iter().take_while(|byte| !matches!(byte, b'"' | b'\\' | ..b' ' | HIGH..)).count()
}
