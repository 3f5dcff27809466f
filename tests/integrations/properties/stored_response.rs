//! A stored response decodes to exactly what was encoded, and bytes that the encoder cannot produce are rejected.

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response, StatusCode};
use tower_idempotency::StoredResponse;

#[allow(dead_code, reason = "the fuzz target makes its own bytes")]
pub(crate) const PIECES: &[&[u8]] = &[
    b"\x01\x01\x00\xc8",
    b"\x01\x02\x00\xc8",
    b"\x01\x03\x00\xc8",
    b"\x00\x00\x00\x00",
    b"\x00\x00\x00\x01",
    b"\xff\xff\xff\xff",
    b"\x00\x01",
    b"a",
    b"x-a",
    b"content-type",
    b"\n",
    b"\0",
    b"\xe9",
    b"\x80\x00\x00\x01",
    b"0123456789abcdef",
];

pub(crate) fn holds(data: &[u8]) {
    if let Ok(read) = StoredResponse::from_encoded(data.to_vec()) {
        assert_eq!(read.as_encoded(), data);
        uses(&read);
    }
    // With a checksum that is right, so that what comes after it is reached.
    let framed = [data, &crc32fast::hash(data).to_be_bytes()].concat();
    if let Ok(read) = StoredResponse::from_encoded(framed.clone()) {
        assert_eq!(read.as_encoded(), &framed);
        uses(&read);
    }

    let written = respond(data);
    let stored = StoredResponse::of(&written);
    assert_same(&stored.to_response().unwrap(), &written);
    let encoded = stored.as_encoded();
    let read = StoredResponse::from_encoded(encoded.clone()).unwrap();
    assert_eq!(read, stored);
    assert_same(&read.to_response().unwrap(), &written);
    // One bit, one byte less, one more.
    let mut changed = encoded.to_vec();
    let at =
        data.iter().fold(0_usize, |sum, byte| sum.wrapping_mul(31).wrapping_add((*byte).into())) % (encoded.len() * 8);
    changed[at / 8] ^= 1 << (at % 8);
    assert!(StoredResponse::from_encoded(changed).is_err());
    assert!(StoredResponse::from_encoded(encoded.slice(..at / 8)).is_err());
    assert!(StoredResponse::from_encoded([encoded, &[0][..]].concat()).is_err());
    let sealed = StoredResponse::sealed(written.status(), data);
    assert_eq!(sealed.sealed_content().unwrap(), data);
    assert_eq!(StoredResponse::from_encoded(sealed.as_encoded().clone()).unwrap(), sealed);
}

/// Whatever was read can be used, and written again to the same response.
fn uses(read: &StoredResponse) {
    match read.to_response() {
        Some(response) => assert_same(&StoredResponse::of(&response).to_response().unwrap(), &response),
        None => assert!(!read.is_replayable()),
    }
    assert_eq!(read.is_sealed(), read.sealed_content().is_some());
}

/// A response made of bytes: status, header lines up to an empty one, and the body.
fn respond(data: &[u8]) -> Response<Bytes> {
    let (head, body) = data.split_at(data.len() / 2);
    let mut response = Response::new(Bytes::copy_from_slice(body));
    let status = head.iter().fold(0_u16, |sum, byte| sum.wrapping_add((*byte).into()));
    *response.status_mut() = StatusCode::from_u16(200 + status % 400).unwrap();
    for line in head.split(|byte| *byte == b'\n') {
        let (name, value) = line.split_at(line.len().min(4));
        if let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) {
            response.headers_mut().append(name, value);
        }
    }
    response
}

fn assert_same(one: &Response<Bytes>, other: &Response<Bytes>) {
    assert_eq!((one.status(), one.body()), (other.status(), other.body()));
    let lines = |response: &Response<Bytes>| -> Vec<_> {
        response.headers().iter().map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    assert_eq!(lines(one), lines(other));
}
