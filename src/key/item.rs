//! A parser for the Strings and Parameters of RFC 9651 (structured fields).
//!
//! [`syntax`](super::syntax) reads a quoted key with it. Parameters after the key have no meaning here, but they have
//! to be well-formed, so each type of value is checked and then discarded. All section numbers refer to the RFC.

use std::borrow::Cow;

use percent_encoding::percent_decode;

use super::{error::KeyError, is_printable};

// The limits of section 4.2.4.
const MAX_INTEGER_DIGITS: usize = 15;
const MAX_DIGITS_BEFORE_POINT: usize = 12;
const MAX_DIGITS_AFTER_POINT: usize = 3;

/// A position in a header line.
///
/// Each `skip_` method moves past one element of the grammar, and returns `None` if that element is malformed.
#[derive(Debug)]
pub(super) struct Cursor<'a> {
    rest: &'a [u8],
}

#[derive(PartialEq)]
enum NumberType {
    Integer,
    Decimal,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(line: &'a [u8]) -> Self {
        Self { rest: line }
    }

    /// Returns the part of the line that has not been read.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads a String (section 4.2.5), and returns its content without escapes. The content is printable ASCII.
    pub(super) fn string(&mut self) -> Result<Cow<'a, str>, KeyError> {
        let content = self.rest.strip_prefix(b"\"").ok_or(KeyError::NotQuoted)?;

        let mut len = 0;
        let mut has_escapes = false;
        loop {
            match content[len..] {
                [b'"', ..] => break,
                [b'\\', b'"' | b'\\', ..] => {
                    has_escapes = true;
                    len += 2;
                }
                [b'\\', _, ..] => return Err(KeyError::BadEscape),
                [] | [b'\\'] => return Err(KeyError::Unterminated),
                [0x20..=0x7E, ..] => len += 1,
                [0x80..=0xFF, ..] => return Err(KeyError::NotAscii),
                _ => return Err(KeyError::ControlCharacter),
            }
        }
        self.rest = &content[len + 1..];

        let text = str::from_utf8(&content[..len]).expect("every byte was checked to be ASCII");
        Ok(if has_escapes { Cow::Owned(unescape(text)) } else { Cow::Borrowed(text) })
    }

    /// Reads Parameters (section 4.2.3.2) and discards them.
    pub(super) fn parameters(&mut self) -> Result<(), KeyError> {
        while self.take(b';') {
            self.take_while(|byte| byte == b' ');
            self.skip_parameter().ok_or(KeyError::BadParameters)?;
        }
        Ok(())
    }

    /// Skips a parameter's name (section 4.2.3.3), and its value if it has one.
    fn skip_parameter(&mut self) -> Option<()> {
        if !matches!(self.rest.first()?, b'a'..=b'z' | b'*') {
            return None;
        }
        self.take_while(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.' | b'*'));

        if self.take(b'=') {
            self.skip_bare_item()?;
        }
        Some(())
    }

    /// Skips a Bare Item (section 4.2.3.1), whose first character shows its type.
    fn skip_bare_item(&mut self) -> Option<()> {
        match self.rest.first()? {
            b'-' | b'0'..=b'9' => self.skip_number().map(drop),
            b'"' => self.string().ok().map(drop),
            b'*' | b'A'..=b'Z' | b'a'..=b'z' => self.skip_token(),
            b':' => self.skip_byte_sequence(),
            b'?' => self.skip_boolean(),
            b'@' => self.skip_date(),
            b'%' => self.skip_display_string(),
            _ => None,
        }
    }

    /// Skips an Integer or a Decimal (section 4.2.4), and returns which of the two it was.
    fn skip_number(&mut self) -> Option<NumberType> {
        self.take(b'-');
        let integer_digits = self.take_while(|byte| byte.is_ascii_digit()).len();
        if !self.take(b'.') {
            return matches!(integer_digits, 1..=MAX_INTEGER_DIGITS).then_some(NumberType::Integer);
        }

        let fraction_digits = self.take_while(|byte| byte.is_ascii_digit()).len();
        let is_within_limits = matches!(integer_digits, 1..=MAX_DIGITS_BEFORE_POINT)
            && matches!(fraction_digits, 1..=MAX_DIGITS_AFTER_POINT);
        is_within_limits.then_some(NumberType::Decimal)
    }

    /// Skips a Token (section 4.2.6). The caller has checked its first character.
    fn skip_token(&mut self) -> Option<()> {
        self.take_while(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~:/".contains(&byte));
        Some(())
    }

    /// Skips a Byte Sequence (section 4.2.7), which is base64 between colons. Padding may be missing, and pad bits are
    /// not checked.
    fn skip_byte_sequence(&mut self) -> Option<()> {
        self.require(b':')?;
        let data_len = self.take_while(|byte| byte.is_ascii_alphanumeric() || byte == b'+' || byte == b'/').len();
        let padding_len = self.take_while(|byte| byte == b'=').len();

        // Base64 comes in groups of four characters, and a single character does not encode a whole byte.
        let has_incomplete_byte = data_len % 4 == 1;
        let has_excess_padding = data_len + padding_len > data_len.next_multiple_of(4);
        if has_incomplete_byte || has_excess_padding {
            return None;
        }
        self.require(b':')
    }

    /// Skips a Boolean (section 4.2.8), which is `?0` or `?1`.
    fn skip_boolean(&mut self) -> Option<()> {
        self.require(b'?')?;
        self.require(b'0').or_else(|| self.require(b'1'))
    }

    /// Skips a Date (section 4.2.9), which is `@` and an Integer.
    fn skip_date(&mut self) -> Option<()> {
        self.require(b'@')?;
        let number_type = self.skip_number()?;
        (number_type == NumberType::Integer).then_some(())
    }

    /// Skips a Display String (section 4.2.10), which is `%` and percent-encoded UTF-8 in quotes.
    fn skip_display_string(&mut self) -> Option<()> {
        self.require(b'%')?;
        self.require(b'"')?;
        let encoded = self.take_while(|byte| is_printable(byte) && byte != b'"');

        // The decoder alone would accept upper-case digits, and pass a malformed escape through.
        let mut after_each_percent_sign = encoded.split(|&byte| byte == b'%').skip(1);
        if !after_each_percent_sign.all(starts_with_lower_case_hex_pair) {
            return None;
        }
        percent_decode(encoded).decode_utf8().ok()?;

        self.require(b'"')
    }

    /// Moves past `byte`, or returns `None` if the line continues with something else.
    fn require(&mut self, byte: u8) -> Option<()> {
        self.rest = self.rest.strip_prefix(&[byte])?;
        Some(())
    }

    /// Moves past `byte` if it comes next, and returns whether it did.
    fn take(&mut self, byte: u8) -> bool {
        self.require(byte).is_some()
    }

    /// Moves past all the next bytes that match, and returns them.
    fn take_while(&mut self, is_match: impl Fn(u8) -> bool) -> &'a [u8] {
        let len = self.rest.iter().position(|&byte| !is_match(byte)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(len);
        self.rest = rest;
        taken
    }
}

fn starts_with_lower_case_hex_pair(text: &[u8]) -> bool {
    matches!(text, [b'0'..=b'9' | b'a'..=b'f', b'0'..=b'9' | b'a'..=b'f', ..])
}

/// Removes the escaping backslashes from a String whose escapes were checked.
fn unescape(text: &str) -> String {
    let mut unescaped = String::with_capacity(text.len());
    let mut is_escaped = false;
    for character in text.chars() {
        if character == '\\' && !is_escaped {
            is_escaped = true;
        } else {
            unescaped.push(character);
            is_escaped = false;
        }
    }
    unescaped
}
