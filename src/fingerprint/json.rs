//! The canonical form of a JSON document (RFC 8785).
//!
//! The fingerprinter hashes this form, so that a retry still matches if its client has changed whitespace, escapes or
//! the order of members. Stored [fingerprints](../../ARCHITECTURE.md#glossary) depend on it, so no byte of it may
//! change.
//!
//! Most of a document is already canonical as it was sent. So the [`Scanner`] only advances until it meets something
//! that is not, and then copies all that it has passed at once.

use std::ops::Range;

mod numbers;
mod strings;

use numbers::Number;
use strings::{Character, Name};

/// The maximum nesting depth of arrays and objects.
const MAX_DEPTH: usize = 128;

/// The number of bytes that [`append_prefix`] copies at once. Most pieces of a document are shorter.
const CHUNK_LEN: usize = 32;

/// Returns the canonical form of a document, or `None` if it has none that is safe to compare.
///
/// A document has no canonical form if it:
///
/// * is not valid JSON in UTF-8, or has text after its value;
/// * repeats a member name in an object;
/// * contains a lone surrogate or a noncharacter (RFC 7493);
/// * has more than [`MAX_DEPTH`] levels;
/// * contains a number that a double cannot represent exactly.
pub(crate) fn canonical(document: &[u8]) -> Option<Vec<u8>> {
    Scanner::rewrite(document, NumberFormat::Double)
}

/// Returns a canonical form in which each number has its exact decimal value, and so need not fit a double.
///
/// Everything else is written, or rejected, as by [`canonical`].
pub(crate) fn exact(document: &[u8]) -> Option<Vec<u8>> {
    Scanner::rewrite(document, NumberFormat::Exact)
}

#[derive(Clone, Copy, PartialEq)]
enum NumberFormat {
    /// The shortest text for the number's double, as RFC 8785 requires.
    Double,
    /// All significant digits, and a power of ten.
    Exact,
}

/// A recursive-descent parser that reads `input`, and writes its canonical form to `output`.
///
/// Each `read_` method takes a position in `input`. It returns the position after what it has read, or `None` if the
/// document has no canonical form.
struct Scanner<'a> {
    input: &'a [u8],
    number_format: NumberFormat,
    output: Vec<u8>,
    /// The start of the *pending* input, which was read and is canonical, but is not in `output` yet.
    pending_start: usize,
    /// The members of all open objects, with those of the innermost object last.
    members: Vec<Member<'a>>,
    /// Holds the text of an object's members while they are written back in order.
    sort_buffer: Vec<u8>,
}

/// A member of an object.
struct Member<'a> {
    name: Name<'a>,
    /// Where the member's name, colon and value stand in the output.
    span: Range<usize>,
}

/// The first byte after optional whitespace.
struct Token {
    byte: u8,
    position: usize,
}

struct ScannedString {
    /// The position after the closing quote.
    end: usize,
    /// Whether all bytes of the string are [plain](strings::skip_plain).
    is_plain: bool,
}

impl<'a> Scanner<'a> {
    fn rewrite(input: &'a [u8], number_format: NumberFormat) -> Option<Vec<u8>> {
        // For a short document, the test for ASCII is several times as fast as the test for UTF-8.
        if !input.is_ascii() && str::from_utf8(input).is_err() {
            return None;
        }

        // Exact numbers are a little longer than they were sent, and `append_prefix` needs room for a whole chunk.
        let output = Vec::with_capacity(input.len() + input.len() / 8 + CHUNK_LEN);
        let mut scanner =
            Self { input, number_format, output, pending_start: 0, members: Vec::new(), sort_buffer: Vec::new() };

        let end = scanner.read_value(0, 0)?;
        scanner.flush_and_skip(end..end);
        input[end..].iter().all(is_whitespace).then_some(scanner.output)
    }

    /// Reads a value that is nested in `depth` arrays and objects.
    #[inline(always)]
    fn read_value(&mut self, position: usize, depth: usize) -> Option<usize> {
        let Token { byte, position } = self.next_token(position)?;
        match byte {
            b'"' => self.read_string(position).map(|string| string.end),
            b'{' if depth < MAX_DEPTH => self.read_object(position, depth + 1),
            b'[' if depth < MAX_DEPTH => self.read_array(position, depth + 1),
            b't' => self.read_literal(position, b"true"),
            b'f' => self.read_literal(position, b"false"),
            b'n' => self.read_literal(position, b"null"),
            // Any other byte, including a bracket that is nested too deeply, fails as a malformed number.
            _ => self.read_number(position),
        }
    }

    #[inline(always)]
    fn read_literal(&self, position: usize, literal: &[u8]) -> Option<usize> {
        self.input[position..].starts_with(literal).then_some(position + literal.len())
    }

    fn read_array(&mut self, position: usize, depth: usize) -> Option<usize> {
        self.read_list(position, b']', |scanner, element| scanner.read_value(element, depth))
    }

    fn read_object(&mut self, position: usize, depth: usize) -> Option<usize> {
        let first_member = self.members.len();
        let end = self.read_list(position, b'}', |scanner, member| scanner.read_member(member, depth))?;

        if !is_strictly_sorted(&self.members[first_member..]) {
            // The members are sorted in the output, and `sort_members` writes the closing brace again.
            let closing_brace = end - 1..end;
            self.flush_and_skip(closing_brace);
            self.sort_members(first_member)?;
        }
        self.members.truncate(first_member);
        Some(end)
    }

    /// Reads the comma-separated elements between the opening bracket at `position` and `closing_bracket`.
    #[inline(always)]
    fn read_list(
        &mut self,
        position: usize,
        closing_bracket: u8,
        read_element: impl Fn(&mut Self, usize) -> Option<usize>,
    ) -> Option<usize> {
        let first = self.next_token(position + 1)?;
        if first.byte == closing_bracket {
            return Some(first.position + 1);
        }

        let mut element_start = first.position;
        loop {
            let element_end = read_element(self, element_start)?;
            let separator = self.next_token(element_end)?;
            if separator.byte != b',' {
                return (separator.byte == closing_bracket).then_some(separator.position + 1);
            }
            element_start = separator.position + 1;
        }
    }

    /// Reads one member of an object, and adds it to `members`.
    #[inline(always)]
    fn read_member(&mut self, position: usize, depth: usize) -> Option<usize> {
        let name_start = self.expect_token(position, b'"')?;
        let output_start = self.output_position(name_start);

        let string = self.read_string(name_start)?;
        let quoted_name = &self.input[name_start..string.end];
        let name = if string.is_plain { Name::plain(quoted_name) } else { Name::decode(quoted_name)? };

        let colon = self.expect_token(string.end, b':')?;
        let end = self.read_value(colon + 1, depth)?;

        self.members.push(Member { name, span: output_start..self.output_position(end) });
        Some(end)
    }

    /// Sorts the members from index `first_member` on, with which the output ends, and closes their object.
    ///
    /// Returns `None` if a name is repeated.
    fn sort_members(&mut self, first_member: usize) -> Option<()> {
        let members = &mut self.members[first_member..];
        let start = members.first()?.span.start;
        members.sort_unstable_by(|left, right| left.name.cmp(&right.name));
        if !is_strictly_sorted(members) {
            return None;
        }

        self.sort_buffer.clear();
        self.sort_buffer.extend_from_slice(&self.output[start..]);
        self.output.truncate(start);
        for Member { span, .. } in members {
            append_prefix(&mut self.output, &self.sort_buffer[span.start - start..], span.len());
            self.output.push(b',');
        }

        let last_comma = self.output.last_mut()?;
        *last_comma = b'}';
        Some(())
    }

    #[inline(always)]
    fn read_string(&mut self, opening_quote: usize) -> Option<ScannedString> {
        let mut position = opening_quote + 1;
        let mut is_plain = true;
        loop {
            position = strings::skip_plain(self.input, position);
            if *self.input.get(position)? == b'"' {
                return Some(ScannedString { end: position + 1, is_plain });
            }
            position = self.read_character(position)?;
            is_plain = false;
        }
    }

    /// Reads a character of a string that is not [plain](strings::skip_plain).
    fn read_character(&mut self, position: usize) -> Option<usize> {
        let (character, len) = Character::read(&self.input[position..])?;
        if let Character::Escaped(character) = character {
            self.flush_and_skip(position..position + len);
            strings::write_canonical(character, &mut self.output);
        }
        Some(position + len)
    }

    fn read_number(&mut self, position: usize) -> Option<usize> {
        let number = Number::read(&self.input[position..])?;
        let end = position + number.len();

        if self.number_format == NumberFormat::Exact {
            self.flush_and_skip(position..end);
            number.write_exact(&mut self.output)?;
        } else if !number.is_known_to_be_canonical() {
            self.flush_and_skip(position..end);
            number.write_double(&mut self.output)?;
        }
        Some(end)
    }

    /// Returns the position of the next token, or `None` if that token is not `expected`.
    #[inline(always)]
    fn expect_token(&mut self, position: usize, expected: u8) -> Option<usize> {
        let token = self.next_token(position)?;
        (token.byte == expected).then_some(token.position)
    }

    /// Returns the next token, and leaves any whitespace before it out of the output.
    #[inline(always)]
    fn next_token(&mut self, mut position: usize) -> Option<Token> {
        // No whitespace is above the space, so one comparison suffices for a compact document.
        if *self.input.get(position)? <= b' ' {
            let whitespace_len = self.input[position..].iter().position(|byte| !is_whitespace(byte))?;
            self.flush_and_skip(position..position + whitespace_len);
            position += whitespace_len;
        }
        Some(Token { byte: self.input[position], position })
    }

    /// Copies the pending input up to `skipped` to the output, and leaves `skipped` itself out.
    #[inline(always)]
    fn flush_and_skip(&mut self, skipped: Range<usize>) {
        append_prefix(&mut self.output, &self.input[self.pending_start..], skipped.start - self.pending_start);
        self.pending_start = skipped.end;
    }

    /// Returns where a position of the pending input will be in the output.
    fn output_position(&self, position: usize) -> usize {
        self.output.len() + (position - self.pending_start)
    }
}

/// Returns whether the members' names are in order, and all different.
fn is_strictly_sorted(members: &[Member<'_>]) -> bool {
    members.is_sorted_by(|left, right| left.name < right.name)
}

fn is_whitespace(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Appends the first `len` bytes of `text` to `output`.
#[inline(always)]
fn append_prefix(output: &mut Vec<u8>, text: &[u8], len: usize) {
    match text.first_chunk::<CHUNK_LEN>() {
        // A copy of a fixed length needs no call to `memcpy`, so it is faster to copy too much and drop the rest.
        Some(chunk) if len <= CHUNK_LEN => {
            let end = output.len() + len;
            output.extend_from_slice(chunk);
            output.truncate(end);
        }
        _ => output.extend_from_slice(&text[..len]),
    }
}

// `tests/integrations/properties` compares both forms with those of version 0.1.3.
#[cfg(test)]
mod tests;
