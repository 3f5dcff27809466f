//! The numbers of a JSON document, and their two canonical forms.

use std::io::Write;

/// A double keeps every decimal number with so many digits.
const SAFE_DIGITS: usize = f64::DIGITS as usize;

/// A number as it was sent (RFC 8259, section 6).
pub(super) struct Number<'a> {
    text: &'a [u8],
    is_negative: bool,
    whole: &'a [u8],
    /// The digits after the point, if there is one.
    fraction: &'a [u8],
    /// The exponent with its sign, if there is one.
    power: &'a [u8],
}

impl<'a> Number<'a> {
    /// Reads the number with which a text begins. Returns `None` if it is malformed.
    #[inline(always)]
    pub(super) fn read(text: &'a [u8]) -> Option<Self> {
        let is_negative = text.starts_with(b"-");
        let (whole, rest) = digits(&text[usize::from(is_negative)..])?;
        if let [b'0', _, ..] = whole {
            return None;
        }
        let (fraction, rest) = if let [b'.', rest @ ..] = rest { digits(rest)? } else { (&[][..], rest) };
        let (power, rest) = if let [b'e' | b'E', rest @ ..] = rest {
            let sign = usize::from(matches!(rest, [b'+' | b'-', ..]));
            rest.split_at(sign + digits(&rest[sign..])?.0.len())
        } else {
            (&[][..], rest)
        };
        Some(Self { text: &text[..text.len() - rest.len()], is_negative, whole, fraction, power })
    }

    pub(super) fn len(&self) -> usize {
        self.text.len()
    }

    /// Returns `true` only if [`write_double`](Self::write_double) would write it as it was sent. This knows the usual
    /// cases, such as `7`, `-12.5` and `0.25`.
    #[inline(always)]
    pub(super) fn is_shortest(&self) -> bool {
        let is_plain = match (self.whole, self.fraction) {
            (b"0", []) => !self.is_negative,
            // A smaller number gets an exponent.
            (b"0", fraction) => !fraction.starts_with(b"000000"),
            _ => true,
        };
        let is_short = self.whole.len() + self.fraction.len() <= SAFE_DIGITS;
        is_plain && is_short && self.power.is_empty() && !self.fraction.ends_with(b"0")
    }

    /// Writes it as ECMAScript does. Returns `None` if that changes its value.
    pub(super) fn write_double(&self, out: &mut Vec<u8>) -> Option<()> {
        let mut buffer = ryu_js::Buffer::new();
        let shortest = buffer.format(str::from_utf8(self.text).ok()?.parse::<f64>().ok()?).as_bytes();
        // The two exact values are compared at the end of `out`, which saves allocations.
        let start = out.len();
        self.write_exact(out)?;
        let middle = out.len();
        Number::read(shortest)?.write_exact(out)?;
        let is_same = out[start..middle] == out[middle..];
        out.truncate(start);
        is_same.then(|| out.extend_from_slice(shortest))
    }

    /// Writes it as a fraction without leading and trailing zeros, and a power of ten. For example, `-12.50` is
    /// `-.125e2`. Zero is `.e0`, whatever its sign and exponent. Returns `None` if the exponent is beyond any use.
    #[inline(always)]
    pub(super) fn write_exact(&self, out: &mut Vec<u8>) -> Option<()> {
        let (whole, fraction, mut point) = match (self.whole, trim_zeros(self.fraction)) {
            (b"0", []) => {
                out.extend_from_slice(b".e0");
                return Some(());
            }
            (b"0", fraction) => {
                let zeros = fraction.iter().take_while(|digit| **digit == b'0').count();
                (&[][..], &fraction[zeros..], -(zeros as i64))
            }
            (whole, []) => (trim_zeros(whole), &[][..], whole.len() as i64),
            (whole, fraction) => (whole, fraction, whole.len() as i64),
        };
        if !self.power.is_empty() {
            point += i64::from(str::from_utf8(self.power).ok()?.parse::<i32>().ok()?);
        }
        if self.is_negative {
            out.push(b'-');
        }
        out.push(b'.');
        out.extend_from_slice(whole);
        if !fraction.is_empty() {
            out.extend_from_slice(fraction);
        }
        match point {
            0..=9 => out.extend_from_slice(&[b'e', b'0' + point as u8]),
            _ => write!(out, "e{point}").ok()?,
        }
        Some(())
    }
}

/// Splits a text after its first digits. Returns `None` if it begins with none.
#[inline(always)]
fn digits(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    (length > 0).then(|| text.split_at(length))
}

/// Removes trailing zeros.
#[inline(always)]
fn trim_zeros(mut digits: &[u8]) -> &[u8] {
    while let [rest @ .., b'0'] = digits {
        digits = rest;
    }
    digits
}
