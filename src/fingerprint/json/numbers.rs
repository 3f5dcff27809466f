//! The numbers of a JSON document, and their two canonical forms.
//!
//! | sent     | [as a double](Number::write_double) | [exact](Number::write_exact) |
//! | -------- | ----------------------------------- | ---------------------------- |
//! | `-12.50` | `-12.5`                             | `-.125e2`                    |
//! | `1E2`    | `100`                               | `.1e3`                       |
//!
//! The scanner in the parent module reads each [`Number`], and writes the form that its caller has asked for.

use std::io::Write;

/// The number of decimal digits that always survive the conversion to a double and back.
const SAFE_DIGITS: usize = f64::DIGITS as usize;

/// A number as it was sent (RFC 8259, section 6).
pub(super) struct Number<'a> {
    /// The whole number, of which the other fields are parts.
    text: &'a [u8],
    is_negative: bool,
    /// The digits before the decimal point.
    integer: &'a [u8],
    /// The digits after the decimal point. Empty if there is no point.
    fraction: &'a [u8],
    /// The digits of the exponent, with their sign. Empty if there is no exponent.
    exponent: &'a [u8],
}

/// The digits of a number without leading and trailing zeros, in two parts as they were sent.
struct SignificantDigits<'a> {
    integer: &'a [u8],
    fraction: &'a [u8],
    /// The power of ten that restores the value if all these digits are written after a decimal point.
    exponent: i64,
}

impl<'a> Number<'a> {
    /// Reads the number with which `text` begins. Returns `None` if that number is malformed.
    #[inline(always)]
    pub(super) fn read(text: &'a [u8]) -> Option<Self> {
        let is_negative = text.starts_with(b"-");
        let mut rest = &text[usize::from(is_negative)..];

        let integer = take_digits(&mut rest)?;
        let has_leading_zero = matches!(integer, [b'0', _, ..]);
        if has_leading_zero {
            return None;
        }

        let mut fraction: &[u8] = &[];
        if let [b'.', after_point @ ..] = rest {
            rest = after_point;
            fraction = take_digits(&mut rest)?;
        }

        let mut exponent: &[u8] = &[];
        if let [b'e' | b'E', signed @ ..] = rest {
            let sign_len = usize::from(matches!(signed, [b'+' | b'-', ..]));
            rest = &signed[sign_len..];
            let digits = take_digits(&mut rest)?;
            exponent = &signed[..sign_len + digits.len()];
        }

        let text = &text[..text.len() - rest.len()];
        Some(Self { text, is_negative, integer, fraction, exponent })
    }

    /// Returns the number of bytes that were read.
    pub(super) fn len(&self) -> usize {
        self.text.len()
    }

    /// Returns whether [`write_double`](Self::write_double) is certain to write the number as it was sent.
    ///
    /// This is a shortcut for the usual cases, such as `7`, `-12.5` and `0.25`. It does not recognize every such
    /// number.
    #[inline(always)]
    pub(super) fn is_known_to_be_canonical(&self) -> bool {
        let keeps_notation = match (self.integer, self.fraction) {
            // Negative zero is written as `0`.
            (b"0", []) => !self.is_negative,
            // A number below 0.000001 is written with an exponent.
            (b"0", fraction) => !fraction.starts_with(b"000000"),
            _ => true,
        };
        let fits_double = self.integer.len() + self.fraction.len() <= SAFE_DIGITS;

        keeps_notation && fits_double && self.exponent.is_empty() && !self.fraction.ends_with(b"0")
    }

    /// Writes the number as ECMAScript does. Returns `None` if that would change its value, because two different
    /// numbers would then have the same fingerprint.
    pub(super) fn write_double(&self, output: &mut Vec<u8>) -> Option<()> {
        let double: f64 = str::from_utf8(self.text).ok()?.parse().ok()?;
        let mut buffer = ryu_js::Buffer::new();
        let shortest = buffer.format(double).as_bytes();

        // The two exact values are compared at the end of `output`, which saves allocations.
        let sent_start = output.len();
        self.write_exact(output)?;
        let shortest_start = output.len();
        Number::read(shortest)?.write_exact(output)?;
        let has_same_value = output[sent_start..shortest_start] == output[shortest_start..];
        output.truncate(sent_start);

        if !has_same_value {
            return None;
        }
        output.extend_from_slice(shortest);
        Some(())
    }

    /// Writes the number as a fraction without leading and trailing zeros, and a power of ten.
    ///
    /// Zero is `.e0`, whatever its sign and exponent. Returns `None` if the number is not zero, and its exponent does
    /// not fit an `i32`.
    #[inline(always)]
    pub(super) fn write_exact(&self, output: &mut Vec<u8>) -> Option<()> {
        let Some(SignificantDigits { integer, fraction, mut exponent }) = self.significant_digits() else {
            output.extend_from_slice(b".e0");
            return Some(());
        };
        if !self.exponent.is_empty() {
            let sent_exponent: i32 = str::from_utf8(self.exponent).ok()?.parse().ok()?;
            exponent += i64::from(sent_exponent);
        }

        if self.is_negative {
            output.push(b'-');
        }
        output.push(b'.');
        output.extend_from_slice(integer);
        if !fraction.is_empty() {
            output.extend_from_slice(fraction);
        }
        match exponent {
            // The usual exponent has one digit, and needs no formatter.
            0..=9 => output.extend_from_slice(&[b'e', b'0' + exponent as u8]),
            _ => write!(output, "e{exponent}").ok()?,
        }
        Some(())
    }

    /// Returns the significant digits, or `None` if the number is zero. The exponent that was sent is not applied.
    #[inline(always)]
    fn significant_digits(&self) -> Option<SignificantDigits<'a>> {
        let fraction = trim_trailing_zeros(self.fraction);

        if self.integer == b"0" {
            let leading_zeros = fraction.iter().position(|&digit| digit != b'0')?;
            let fraction = &fraction[leading_zeros..];
            return Some(SignificantDigits { integer: &[], fraction, exponent: -(leading_zeros as i64) });
        }

        let integer = if fraction.is_empty() { trim_trailing_zeros(self.integer) } else { self.integer };
        Some(SignificantDigits { integer, fraction, exponent: self.integer.len() as i64 })
    }
}

/// Removes the digits from the start of `text`, and returns them. Returns `None` if there are none.
#[inline(always)]
fn take_digits<'a>(text: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if len == 0 {
        return None;
    }
    let (digits, rest) = text.split_at(len);
    *text = rest;
    Some(digits)
}

#[inline(always)]
fn trim_trailing_zeros(mut digits: &[u8]) -> &[u8] {
    while let [rest @ .., b'0'] = digits {
        digits = rest;
    }
    digits
}
