//! The canonical form of a JSON document (RFC 8785). Stored fingerprints depend on it, so no byte of it may change.
//!
//! Most of a document is canonical as it was sent. So the scanner only advances until it meets something that is not,
//! and then copies all that it has passed at once.

use std::ops::Range;

mod numbers;
mod strings;

use numbers::Number;
use strings::{Character, Name};

/// The maximum nesting depth of arrays and objects.
const MAX_DEPTH: usize = 128;

/// Returns the canonical form of a document, or `None` if it has none that is safe to compare.
///
/// That is the case if the document is not valid JSON in UTF-8, has text after its value, repeats a member name in an
/// object, contains a lone surrogate or a noncharacter (RFC 7493), has more than 128 levels, or contains a number that
/// a double cannot represent exactly.
pub(crate) fn canonical(document: &[u8]) -> Option<Vec<u8>> {
    Scanner::rewrite(document, Numbers::Doubles)
}

/// Like [`canonical`], but writes each number as its exact decimal value, so it need not fit a double.
pub(crate) fn exact(document: &[u8]) -> Option<Vec<u8>> {
    Scanner::rewrite(document, Numbers::Exact)
}

/// How numbers are written.
#[derive(Clone, Copy, PartialEq)]
enum Numbers {
    Doubles,
    Exact,
}

/// Reads `sent`, and writes the canonical form to `out`.
///
/// Each method that reads takes a position in `sent`. It returns the position after what it has read, or `None` if the
/// document has no canonical form.
struct Scanner<'a> {
    sent: &'a [u8],
    numbers: Numbers,
    out: Vec<u8>,
    /// What was read from this position on is canonical, and not yet in `out`.
    copied: usize,
    /// The members of all open objects: the name of each, and where the whole member stands in `out`.
    members: Vec<(Name<'a>, Range<usize>)>,
    /// Holds the members of an object while they are sorted.
    unsorted: Vec<u8>,
}

impl<'a> Scanner<'a> {
    fn rewrite(sent: &'a [u8], numbers: Numbers) -> Option<Vec<u8>> {
        // The first test is several times as fast for a short document.
        if !sent.is_ascii() {
            str::from_utf8(sent).ok()?;
        }
        // Exact numbers are a little longer than they were sent.
        let out = Vec::with_capacity(sent.len() + sent.len() / 8 + CHUNK);
        let mut scanner = Self { sent, numbers, out, copied: 0, members: Vec::new(), unsorted: Vec::new() };
        let end = scanner.value(0, 0)?;
        scanner.leave_out(end..end);
        sent[end..].iter().all(is_whitespace).then_some(scanner.out)
    }

    /// Reads a value that is nested in `depth` others.
    #[inline(always)]
    fn value(&mut self, at: usize, depth: usize) -> Option<usize> {
        let (first, at) = self.token(at)?;
        let word = |word: &[u8]| self.sent[at..].starts_with(word).then_some(at + word.len());
        match first {
            b'"' => self.string(at).map(|(end, _)| end),
            b'{' if depth < MAX_DEPTH => self.object(at, depth + 1),
            b'[' if depth < MAX_DEPTH => self.array(at, depth + 1),
            b't' => word(b"true"),
            b'f' => word(b"false"),
            b'n' => word(b"null"),
            _ => self.number(at),
        }
    }

    fn array(&mut self, at: usize, depth: usize) -> Option<usize> {
        self.items(at, b']', |scanner, at| scanner.value(at, depth))
    }

    fn object(&mut self, at: usize, depth: usize) -> Option<usize> {
        let first = self.members.len();
        let end = self.items(at, b'}', |scanner, at| scanner.member(at, depth))?;
        if !is_sorted(&self.members[first..]) {
            self.leave_out(end - 1..end);
            self.sort_members(first)?;
        }
        self.members.truncate(first);
        Some(end)
    }

    #[inline(always)]
    fn member(&mut self, at: usize, depth: usize) -> Option<usize> {
        let (b'"', at) = self.token(at)? else { return None };
        let start = self.place(at);
        let (after_name, is_plain) = self.string(at)?;
        let quoted = &self.sent[at..after_name];
        let name = if is_plain { Name::plain(quoted) } else { Name::decode(quoted)? };
        let (b':', colon) = self.token(after_name)? else { return None };
        let end = self.value(colon + 1, depth)?;
        self.members.push((name, start..self.place(end)));
        Some(end)
    }

    /// Sorts the members from `first` on, with which `out` ends, and closes their object. Returns `None` if a name is
    /// repeated.
    fn sort_members(&mut self, first: usize) -> Option<()> {
        let members = &mut self.members[first..];
        let start = members.first()?.1.start;
        members.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        if !is_sorted(members) {
            return None;
        }
        self.unsorted.clear();
        self.unsorted.extend_from_slice(&self.out[start..]);
        self.out.truncate(start);
        for (_, place) in members {
            append(&mut self.out, &self.unsorted[place.start - start..], place.len());
            self.out.push(b',');
        }
        *self.out.last_mut()? = b'}';
        Some(())
    }

    /// Reads the items between two brackets, which are separated by commas.
    #[inline(always)]
    fn items(&mut self, at: usize, close: u8, item: impl Fn(&mut Self, usize) -> Option<usize>) -> Option<usize> {
        let (first, mut at) = self.token(at + 1)?;
        if first == close {
            return Some(at + 1);
        }
        loop {
            let end = item(self, at)?;
            match self.token(end)? {
                (b',', comma) => at = comma + 1,
                (other, at) => return (other == close).then_some(at + 1),
            }
        }
    }

    /// Reads a string, and also returns whether all its characters are [plain](strings::skip_plain).
    #[inline(always)]
    fn string(&mut self, at: usize) -> Option<(usize, bool)> {
        let mut at = at + 1;
        let mut is_plain = true;
        loop {
            at = strings::skip_plain(self.sent, at);
            if *self.sent.get(at)? == b'"' {
                return Some((at + 1, is_plain));
            }
            at = self.character(at)?;
            is_plain = false;
        }
    }

    fn character(&mut self, at: usize) -> Option<usize> {
        let (character, length) = Character::read(&self.sent[at..])?;
        if let Character::Escaped(character) = character {
            self.leave_out(at..at + length);
            strings::write(character, &mut self.out);
        }
        Some(at + length)
    }

    fn number(&mut self, at: usize) -> Option<usize> {
        let number = Number::read(&self.sent[at..])?;
        let end = at + number.len();
        if self.numbers == Numbers::Exact {
            self.leave_out(at..end);
            number.write_exact(&mut self.out)?;
        } else if !number.is_shortest() {
            self.leave_out(at..end);
            number.write_double(&mut self.out)?;
        }
        Some(end)
    }

    /// Skips whitespace. Returns the next byte and its position.
    #[inline(always)]
    fn token(&mut self, mut at: usize) -> Option<(u8, usize)> {
        if *self.sent.get(at)? <= b' ' {
            let end = at + self.sent[at..].iter().position(|byte| !is_whitespace(byte))?;
            self.leave_out(at..end);
            at = end;
        }
        Some((self.sent[at], at))
    }

    /// Copies what was read before a part of `sent`, and skips that part.
    #[inline(always)]
    fn leave_out(&mut self, part: Range<usize>) {
        append(&mut self.out, &self.sent[self.copied..], part.start - self.copied);
        self.copied = part.end;
    }

    /// Returns where a position that was not copied yet will be in `out`.
    fn place(&self, at: usize) -> usize {
        self.out.len() + (at - self.copied)
    }
}

/// Returns whether the names are in order, and all different.
fn is_sorted(members: &[(Name<'_>, Range<usize>)]) -> bool {
    members.is_sorted_by(|(one, _), (other, _)| one < other)
}

fn is_whitespace(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
}

/// Most pieces of a document are shorter than this.
const CHUNK: usize = 32;

/// Appends the first bytes of a text. It copies too much and drops the rest, because a copy of a fixed length needs no
/// call.
#[inline(always)]
fn append(out: &mut Vec<u8>, text: &[u8], length: usize) {
    match text.first_chunk::<CHUNK>() {
        Some(chunk) if length <= CHUNK => {
            let end = out.len() + length;
            out.extend_from_slice(chunk);
            out.truncate(end);
        }
        _ => out.extend_from_slice(&text[..length]),
    }
}

// `tests/integrations/properties` compares both forms with those of version 0.1.3.
#[cfg(test)]
mod tests;
