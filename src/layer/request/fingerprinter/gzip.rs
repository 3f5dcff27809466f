//! Finds the bytes of a gzip body that depend on the time of its compression (RFC 1952, section 2.3.1).
//!
//! The layer stores a hash of each request, and rejects a retry whose hash differs. But a client that compresses its
//! request again for a retry may write a new time into the gzip header. So `semantic` hashes these bytes as zeros. The
//! body is never decompressed. Changing which bytes are found changes stored hashes.
//!
//! ```text
//! bytes 0..3   3       4..8   8..10   then, each only if its flag is set
//!       magic  flags   time   other   extra field, name, comment, checksum of the header
//! ```

use std::ops::Range;

use http::{HeaderMap, header};

/// The start of a gzip header: the two bytes that identify gzip, and the only compression method.
const MAGIC: [u8; 3] = [0x1f, 0x8b, 8];

// The layout of a gzip header.
const FLAGS_INDEX: usize = 3;
const TIME_RANGE: Range<usize> = 4..8;
const FIXED_HEADER_LEN: usize = 10;
const CHECKSUM_LEN: usize = 2;

// The flags that announce the optional fields of a gzip header.
const HAS_CHECKSUM: u8 = 2;
const HAS_EXTRA: u8 = 4;
const HAS_NAME: u8 = 8;
const HAS_COMMENT: u8 = 16;

// A gRPC message has a prefix, which consists of one of these two flags and four bytes of length.
const GRPC_UNCOMPRESSED: u8 = 0;
const GRPC_COMPRESSED: u8 = 1;
const GRPC_PREFIX_LEN: usize = 5;

/// Returns the positions of each time in a body, and of each checksum that covers one, in ascending order.
///
/// Returns `None` unless the request declares gzip as its encoding, because the time in an uploaded gzip file is a part
/// of that file.
#[inline]
pub(super) fn time_ranges(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    // The first byte rules out nearly all bodies, without looking up a header.
    let first_byte = *body.first()?;
    if first_byte == MAGIC[0] {
        time_ranges_in_content(headers, body)
    } else if matches!(first_byte, GRPC_UNCOMPRESSED | GRPC_COMPRESSED) {
        time_ranges_in_grpc_messages(headers, body)
    } else {
        None
    }
}

/// Returns the time ranges of a body that is compressed as a whole.
fn time_ranges_in_content(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    // The last coding is the outermost one (RFC 9110, section 8.4).
    let last_line = headers.get_all(header::CONTENT_ENCODING).iter().next_back()?;
    let last_coding = last_line.as_bytes().rsplit(|byte| *byte == b',').next()?;
    if !is_gzip(last_coding) {
        return None;
    }

    let mut ranges = Vec::new();
    GzipHeader::parse(body)?.append_time_ranges(0, &mut ranges);
    Some(ranges)
}

/// Returns the time ranges of a gRPC body. gRPC compresses each message by itself, and may skip small ones.
fn time_ranges_in_grpc_messages(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut ranges = Vec::new();
    let mut rest = body;
    while let Some((&[flag, length @ ..], after_prefix)) = rest.split_first_chunk::<GRPC_PREFIX_LEN>() {
        let length = usize::try_from(u32::from_be_bytes(length)).ok()?;
        let (message, after_message) = after_prefix.split_at_checked(length)?;
        if flag == GRPC_COMPRESSED {
            let message_start = body.len() - after_prefix.len();
            GzipHeader::parse(message)?.append_time_ranges(message_start, &mut ranges);
        }
        rest = after_message;
    }
    if ranges.is_empty() {
        return None;
    }

    let coding = headers.get("grpc-encoding")?;
    is_gzip(coding.as_bytes()).then_some(ranges)
}

fn is_gzip(coding: &[u8]) -> bool {
    let coding = coding.trim_ascii();
    coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip")
}

/// A well-formed gzip header.
struct GzipHeader {
    /// The position of the header's optional checksum, which changes with the time.
    checksum_start: Option<usize>,
}

impl GzipHeader {
    /// Parses the header at the start of compressed data. Returns `None` if it is malformed or incomplete.
    fn parse(data: &[u8]) -> Option<Self> {
        let (fixed, mut rest) = data.split_first_chunk::<FIXED_HEADER_LEN>()?;
        if !fixed.starts_with(&MAGIC) {
            return None;
        }
        let has_flag = |flag: u8| fixed[FLAGS_INDEX] & flag != 0;

        // The checksum follows the other optional fields.
        if has_flag(HAS_EXTRA) {
            let (length, after_length) = rest.split_first_chunk()?;
            let length = usize::from(u16::from_le_bytes(*length));
            rest = after_length.get(length..)?;
        }
        if has_flag(HAS_NAME) {
            rest = skip_zero_terminated(rest)?;
        }
        if has_flag(HAS_COMMENT) {
            rest = skip_zero_terminated(rest)?;
        }

        if !has_flag(HAS_CHECKSUM) {
            return Some(Self { checksum_start: None });
        }
        if rest.len() < CHECKSUM_LEN {
            return None;
        }
        Some(Self { checksum_start: Some(data.len() - rest.len()) })
    }

    /// Appends the positions of the time and the checksum, for a header that starts at `offset` in the body.
    fn append_time_ranges(&self, offset: usize, ranges: &mut Vec<Range<usize>>) {
        ranges.push(offset + TIME_RANGE.start..offset + TIME_RANGE.end);
        if let Some(checksum_start) = self.checksum_start {
            let start = offset + checksum_start;
            ranges.push(start..start + CHECKSUM_LEN);
        }
    }
}

/// Returns what follows the first zero byte.
fn skip_zero_terminated(bytes: &[u8]) -> Option<&[u8]> {
    let zero = bytes.iter().position(|byte| *byte == 0)?;
    Some(&bytes[zero + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_found_behind_each_optional_field_and_a_cut_header_is_not_read() {
        let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, "gzip".parse().unwrap())]);
        let body = b"\x1f\x8b\x08\x1eTIME\0\x03\x02\0\0\0name\0comment\0CC";
        assert_eq!(time_ranges(&headers, body), Some(vec![4..8, body.len() - 2..body.len()]));
        for length in 0..body.len() {
            assert_eq!(time_ranges(&headers, &body[..length]), None, "{length}");
        }
    }

    #[test]
    fn each_compressed_message_of_grpc_has_its_time_and_a_cut_message_is_not_read() {
        let headers = HeaderMap::from_iter([("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())]);
        let message = |flag: u8| [&[flag, 0, 0, 0, 10][..], b"\x1f\x8b\x08\0TIME\0\x03"].concat();
        let body = [message(1), message(0), message(1)].concat();
        assert_eq!(time_ranges(&headers, &body), Some(vec![9..13, 39..43]));
        assert_eq!(time_ranges(&headers, &body[..body.len() - 1]), None);
    }
}
