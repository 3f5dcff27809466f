//! Finds the bytes of a gzip body that depend on the time of its compression (RFC 1952, section 2.3.1).

use std::ops::Range;

use http::{HeaderMap, header};

/// The two bytes that identify gzip, and the only compression method.
const MAGIC: &[u8] = &[0x1f, 0x8b, 8];
const FLAGS: usize = 3;
const TIME: Range<usize> = 4..8;
/// The length of a header without its optional fields.
const FIXED: usize = 10;

const HAS_CHECKSUM: u8 = 2;
const HAS_EXTRA: u8 = 4;
const HAS_NAME: u8 = 8;
const HAS_COMMENT: u8 = 16;

/// The length of the prefix of a gRPC message, which says whether the message is compressed, and how long it is.
const PREFIX: usize = 5;

/// Returns the positions of each time, and of each checksum that covers one, in ascending order. Returns `None` unless
/// the request declares gzip as its encoding, because the time in an uploaded file is a part of that file.
// Each request asks, so the first byte decides for nearly all of them.
#[inline]
pub(super) fn times(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    match body.first()? {
        0x1f => in_content(headers, body),
        0 | 1 => in_messages(headers, body),
        _ => None,
    }
}

fn in_content(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    // The last coding is the outermost one (RFC 9110, section 8.4).
    let line = headers.get_all(header::CONTENT_ENCODING).iter().next_back()?;
    let coding = line.as_bytes().rsplit(|byte| *byte == b',').next()?;
    is_gzip(coding).then(|| in_header(body, 0))?.map(Iterator::collect)
}

/// gRPC compresses each message by itself, and may leave small ones as they are.
fn in_messages(headers: &HeaderMap, body: &[u8]) -> Option<Vec<Range<usize>>> {
    let mut times = Vec::new();
    let mut rest = body;
    while let Some(([is_compressed, length @ ..], behind)) = rest.split_first_chunk::<PREFIX>() {
        let (message, next) = behind.split_at_checked(u32::from_be_bytes(*length).try_into().ok()?)?;
        if *is_compressed == 1 {
            times.extend(in_header(message, body.len() - behind.len())?);
        }
        rest = next;
    }
    (!times.is_empty() && is_gzip(headers.get("grpc-encoding")?.as_bytes())).then_some(times)
}

fn is_gzip(coding: &[u8]) -> bool {
    let coding = coding.trim_ascii();
    coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip")
}

/// Reads the header of the compressed data that begins at `start` in the body. Returns `None` if it is malformed.
fn in_header(data: &[u8], start: usize) -> Option<impl Iterator<Item = Range<usize>>> {
    let (fixed, mut rest) = data.split_first_chunk::<FIXED>().filter(|(fixed, _)| fixed.starts_with(MAGIC))?;
    let has = |flag: u8| fixed[FLAGS] & flag != 0;
    if has(HAS_EXTRA) {
        let (length, extra) = rest.split_first_chunk()?;
        rest = extra.get(usize::from(u16::from_le_bytes(*length))..)?;
    }
    for _ in [HAS_NAME, HAS_COMMENT].into_iter().filter(|flag| has(*flag)) {
        rest = &rest[rest.iter().position(|byte| *byte == 0)? + 1..];
    }
    let end = data.len() - rest.len();
    let checksum = if has(HAS_CHECKSUM) { Some(end..end + rest.first_chunk::<2>()?.len()) } else { None };
    Some([TIME].into_iter().chain(checksum).map(move |range| start + range.start..start + range.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_is_found_behind_each_optional_field_and_a_cut_header_is_not_read() {
        let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, "gzip".parse().unwrap())]);
        let body = b"\x1f\x8b\x08\x1eTIME\0\x03\x02\0\0\0name\0comment\0CC";
        assert_eq!(times(&headers, body), Some(vec![4..8, body.len() - 2..body.len()]));
        for length in 0..body.len() {
            assert_eq!(times(&headers, &body[..length]), None, "{length}");
        }
    }

    #[test]
    fn each_compressed_message_of_grpc_has_its_time_and_a_cut_message_is_not_read() {
        let headers = HeaderMap::from_iter([("grpc-encoding".parse().unwrap(), "gzip".parse().unwrap())]);
        let message = |flag: u8| [&[flag, 0, 0, 0, 10][..], b"\x1f\x8b\x08\0TIME\0\x03"].concat();
        let body = [message(1), message(0), message(1)].concat();
        assert_eq!(times(&headers, &body), Some(vec![9..13, 39..43]));
        assert_eq!(times(&headers, &body[..body.len() - 1]), None);
    }
}
