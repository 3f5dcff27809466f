//! Buffers the body of a request, or discards it if the request is rejected.
//!
//! A body is not compared with its declared length, because an outer layer may change it, and many uploads have none.
//! So the manifest requires versions of hyper and actix-web that report a broken body as an error.

use std::{mem, pin::Pin, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Version, header, request};
use http_body::Body as HttpBody;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

use crate::reject::Rejection;

/// How many bytes beyond the request limit are discarded, for how long, and how long a client may pause meanwhile.
const DISCARD_BYTES: u64 = 8 << 20;
const DISCARD_TIME: Duration = Duration::from_secs(10);
const DISCARD_PAUSE: Duration = Duration::from_secs(2);

/// Reads a request body of at most `limit` bytes, and returns its data and trailers. Passes each piece to `see`. Never
/// holds more than `limit` bytes plus one frame.
pub(crate) async fn collect<B: HttpBody<Data = Bytes> + ?Sized>(
    mut body: Pin<&mut B>,
    limit: usize,
    mut see: impl FnMut(&[u8]),
) -> Result<(Bytes, Option<Box<HeaderMap>>), Rejection> {
    if body.size_hint().lower() > limit as u64 {
        return Err(Rejection::BodyTooLarge { limit });
    }
    let mut data = Buffer::default();
    let mut trailers = None;
    while !body.is_end_stream() {
        let Some(frame) = body.frame().await else { break };
        match frame.map_err(|_| Rejection::BodyIncomplete)?.into_data() {
            Ok(piece) if piece.len() > limit - data.len() => return Err(Rejection::BodyTooLarge { limit }),
            Ok(piece) => {
                see(&piece);
                data.push(piece, limit);
            }
            Err(frame) => trailers = frame.into_trailers().ok().map(Box::new).or(trailers),
        }
    }
    Ok((data.into_bytes(), trailers))
}

/// Reads the rest of a rejected body, within bounds. Closing a socket with unread data resets it, so a client that
/// sends everything before it reads would never see the rejection (RFC 9112, section 9.6).
pub(crate) async fn discard<B: HttpBody<Data = Bytes> + ?Sized>(
    head: &request::Parts,
    mut body: Pin<&mut B>,
    limit: usize,
) {
    // HTTP/2 ends a stream without its connection, and reading would ask a client with `Expect` to send its body.
    if head.version > Version::HTTP_11 || head.headers.contains_key(header::EXPECT) {
        return;
    }
    let mut left = DISCARD_BYTES.saturating_add(limit as u64);
    let deadline = Instant::now() + DISCARD_TIME;
    while !body.is_end_stream() && body.size_hint().lower() < left && Instant::now() < deadline {
        let next = timeout_at(deadline.min(Instant::now() + DISCARD_PAUSE), body.frame());
        let Ok(Some(Ok(frame))) = next.await else { return };
        left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
    }
}

/// The data of a body so far, which is in one of the two fields.
#[derive(Default)]
struct Buffer {
    /// The first piece is not copied, and most bodies have only one.
    only: Bytes,
    joined: Vec<u8>,
}

impl Buffer {
    fn len(&self) -> usize {
        self.only.len() + self.joined.len()
    }

    /// Appends a piece that fits into `limit`. The capacity doubles, but unlike that of a `Vec`, not beyond `limit`.
    fn push(&mut self, piece: Bytes, limit: usize) {
        let length = self.len();
        if length == 0 {
            self.only = piece;
            return;
        }
        let needed = length + piece.len();
        if self.joined.capacity() < needed {
            let capacity = needed.max(length.saturating_mul(2).min(limit));
            self.joined.reserve_exact(capacity - self.joined.len());
        }
        self.joined.extend_from_slice(&mem::take(&mut self.only));
        self.joined.extend_from_slice(&piece);
    }

    fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.only } else { self.joined.into() }
    }
}
