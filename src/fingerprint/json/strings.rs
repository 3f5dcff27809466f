//! The strings of a JSON document: which characters have to be rewritten, and how member names sort.
//!
//! Most bytes of a string are *plain*: they are canonical as they were sent, and sort as they are. The scanner in the
//! parent module passes over those with [`skip_plain`], and reads each other character as a [`Character`].

use std::{borrow::Cow, io::Write};

/// The length of an escape such as `\u00e9`.
const UNICODE_ESCAPE_LEN: usize = 6;

/// The first byte of U+E000 in UTF-8. From there on, a character may be a noncharacter, or sort differently in UTF-16.
const FIRST_HIGH_BYTE: u8 = 0xEE;

/// Returns the position of the first byte from `position` on that is not plain, or else the length of `text`.
///
/// All bytes are plain except for quotes, backslashes, control characters, and those from [`FIRST_HIGH_BYTE`] on.
#[inline(always)]
pub(super) fn skip_plain(text: &[u8], mut position: usize) -> usize {
    while let Some(chunk) = text[position..].first_chunk::<8>() {
        let marks = mark_first_special_byte(u64::from_le_bytes(*chunk));
        if marks != 0 {
            let plain_bytes = marks.trailing_zeros() as usize / 8;
            return position + plain_bytes;
        }
        position += chunk.len();
    }

    let is_plain = |byte: &&u8| !matches!(byte, b'"' | b'\\' | ..b' ' | FIRST_HIGH_BYTE..);
    position + text[position..].iter().take_while(is_plain).count()
}

/// Tests eight bytes at once, and returns 0 if all are plain.
///
/// Otherwise the lowest bit that is set in the result is the top bit of the first byte that is not plain.
#[inline(always)]
fn mark_first_special_byte(word: u64) -> u64 {
    // Flipping one bit swaps the quote with the space, and keeps the control characters below both.
    let quotes_and_controls = mark_first_below(word ^ repeated(b'"' ^ b' '), b' ' + 1);
    // This turns each backslash into zero.
    let backslashes = mark_first_below(word ^ repeated(b'\\'), 1);
    // Inverting all bits turns the highest bytes into the lowest.
    let high_bytes = mark_first_below(!word, !FIRST_HIGH_BYTE + 1);

    (quotes_and_controls | backslashes | high_bytes) & repeated(0x80)
}

/// Returns a word in which the top bit is set for the first byte of `word` that is below `limit`, and for no byte
/// before it. All other bits are meaningless.
#[inline(always)]
fn mark_first_below(word: u64, limit: u8) -> u64 {
    word.wrapping_sub(repeated(limit)) & !word
}

#[inline(always)]
fn repeated(byte: u8) -> u64 {
    u64::from_ne_bytes([byte; 8])
}

/// A character of a string that is not [plain](skip_plain).
pub(super) enum Character {
    /// The character is canonical as it was sent.
    AsSent,
    /// The character was sent as an escape that may not be its canonical form.
    Escaped(char),
}

impl Character {
    /// Reads the character with which `text` begins, and returns it with its length in bytes.
    ///
    /// `text` must be valid UTF-8. Returns `None` if the character is malformed or not I-JSON (RFC 7493, section 2.1).
    pub(super) fn read(text: &[u8]) -> Option<(Self, usize)> {
        match text {
            [b'\\', b'"' | b'\\' | b'b' | b'f' | b'n' | b'r' | b't', ..] => Some((Self::AsSent, 2)),
            [b'\\', b'/', ..] => Some((Self::Escaped('/'), 2)),
            [b'\\', ..] => {
                let character = read_escaped_character(text)?;
                let len = UNICODE_ESCAPE_LEN * character.len_utf16();
                is_allowed(character).then_some((Self::Escaped(character), len))
            }
            [first @ FIRST_HIGH_BYTE..=u8::MAX, ..] => {
                // In UTF-8, the first byte has one leading 1 for each byte of the character.
                let len = first.leading_ones() as usize;
                let encoded = str::from_utf8(text.get(..len)?).ok()?;
                encoded.chars().all(is_allowed).then_some((Self::AsSent, len))
            }
            // JSON allows no unescaped control characters.
            _ => None,
        }
    }
}

/// Reads a character that is written as one `\u` escape, or as two if it is a surrogate pair.
fn read_escaped_character(text: &[u8]) -> Option<char> {
    let first = read_code_unit(text)?;
    let decoded = match text.get(UNICODE_ESCAPE_LEN..).and_then(read_code_unit) {
        Some(second) => char::decode_utf16([first, second]).next(),
        None => char::decode_utf16([first]).next(),
    };
    decoded?.ok()
}

/// Reads the UTF-16 code unit of the `\u` escape with which `text` begins.
fn read_code_unit(text: &[u8]) -> Option<u16> {
    let digits = text.strip_prefix(b"\\u")?.first_chunk::<4>()?;
    let mut unit = 0;
    for &digit in digits {
        let value = char::from(digit).to_digit(16)? as u16;
        unit = (unit << 4) | value;
    }
    Some(unit)
}

/// Returns whether I-JSON allows this character, which it does unless Unicode defines it as a noncharacter.
fn is_allowed(character: char) -> bool {
    // The last two code points of each plane end in FFFE and FFFF.
    let is_at_end_of_plane = (u32::from(character) & 0xFFFE) == 0xFFFE;
    !is_at_end_of_plane && !matches!(character, '\u{FDD0}'..='\u{FDEF}')
}

/// Writes a character of a string in its canonical form (RFC 8785, section 3.2.2.2).
pub(super) fn write_canonical(character: char, output: &mut Vec<u8>) {
    match character {
        '"' | '\\' => output.extend([b'\\', character as u8]),
        '\x08' => output.extend(br"\b"),
        '\t' => output.extend(br"\t"),
        '\n' => output.extend(br"\n"),
        '\x0c' => output.extend(br"\f"),
        '\r' => output.extend(br"\r"),
        ..' ' => write!(output, "\\u{:04x}", character as u8).expect("a vector takes all bytes"),
        _ => output.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// The sort key of a member's name. Names sort by their UTF-16 code units (RFC 8785, section 3.2.3).
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name<'a> {
    /// The first eight of `bytes` as a big-endian number, padded with zeros. They nearly always decide a comparison.
    prefix: u64,
    bytes: Cow<'a, [u8]>,
}

impl<'a> Name<'a> {
    /// Creates the sort key of a quoted string whose bytes are all [plain](skip_plain).
    #[inline(always)]
    pub(super) fn plain(quoted: &'a [u8]) -> Self {
        Self::new(Cow::Borrowed(&quoted[1..quoted.len() - 1]))
    }

    /// Creates the sort key of any quoted string. Returns `None` if the string is malformed.
    pub(super) fn decode(quoted: &[u8]) -> Option<Self> {
        let name: String = serde_json::from_slice(quoted).ok()?;
        Some(Self::new(name.bytes().map(in_utf_16_order).collect()))
    }

    #[inline(always)]
    fn new(bytes: Cow<'a, [u8]>) -> Self {
        let prefix = match bytes.first_chunk() {
            Some(first_eight) => u64::from_be_bytes(*first_eight),
            // Each byte is shifted in from the top, so the first byte ends up as the most significant.
            None => bytes.iter().rev().fold(0, |prefix, &byte| (prefix >> 8) | (u64::from(byte) << 56)),
        };
        Self { prefix, bytes }
    }
}

/// Changes a byte of UTF-8 so that the text sorts as it would in UTF-16.
///
/// The two orders differ only in that U+E000 to U+FFFF come last in UTF-16. Those characters begin with 0xEE or 0xEF,
/// which are moved above every other byte of UTF-8.
fn in_utf_16_order(byte: u8) -> u8 {
    if matches!(byte, 0xEE | 0xEF) { byte + 0x10 } else { byte }
}
