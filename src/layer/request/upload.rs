//! Buffers the body of a request, or discards it if the request is rejected.
//!
//! The layer compares a hash of the whole request with that of an earlier one with the same idempotency key. So it
//! needs the whole body before the handler may run.
//!
//! A body that breaks off has to arrive here as an error. It is not compared with its declared length, because outer
//! middleware may change that length, and many uploads have none. So `Cargo.toml` requires versions of hyper and
//! actix-web that report a broken body as an error.

use std::{mem, pin::Pin, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, Version, header, request};
use http_body::Body as HttpBody;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

use crate::reject::Rejection;

/// How many bytes of a rejected body are discarded at most, in addition to the request limit.
const DISCARD_EXTRA_BYTES: u64 = 8 * 1024 * 1024;

/// How long a rejected body is read at most.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may pause while its rejected body is read.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads a request body of at most `limit` bytes, and returns its data and trailers.
///
/// Each piece of data is passed to `on_data` when it arrives. This never holds more than `limit` bytes plus one frame.
pub(crate) async fn collect<B: HttpBody<Data = Bytes> + ?Sized>(
    mut body: Pin<&mut B>,
    limit: usize,
    mut on_data: impl FnMut(&[u8]),
) -> Result<(Bytes, Option<Box<HeaderMap>>), Rejection> {
    if body.size_hint().lower() > limit as u64 {
        return Err(Rejection::BodyTooLarge { limit });
    }

    let mut buffer = Buffer::default();
    let mut trailers = None;
    while !body.is_end_stream() {
        let Some(frame) = body.frame().await else { break };
        let frame = frame.map_err(|_| Rejection::BodyIncomplete)?;

        match frame.into_data() {
            Ok(piece) => {
                if piece.len() > limit - buffer.len() {
                    return Err(Rejection::BodyTooLarge { limit });
                }
                on_data(&piece);
                buffer.push(piece, limit);
            }
            Err(other_frame) => {
                if let Ok(fields) = other_frame.into_trailers() {
                    trailers = Some(Box::new(fields));
                }
            }
        }
    }
    Ok((buffer.into_bytes(), trailers))
}

/// Reads and drops the rest of a rejected body, unless it is too large or too slow.
///
/// Closing a socket with unread data resets it, so a client that sends everything before it reads would never see the
/// rejection (RFC 9112, section 9.6).
pub(crate) async fn discard<B: HttpBody<Data = Bytes> + ?Sized>(
    head: &request::Parts,
    mut body: Pin<&mut B>,
    limit: usize,
) {
    // HTTP/2 can end a stream without closing its connection.
    if head.version > Version::HTTP_11 {
        return;
    }
    // A client that has sent `Expect` waits for permission to send its body, and reading would give that permission.
    if head.headers.contains_key(header::EXPECT) {
        return;
    }

    let mut bytes_left = DISCARD_EXTRA_BYTES.saturating_add(limit as u64);
    let deadline = Instant::now() + DISCARD_TIMEOUT;
    while !body.is_end_stream() {
        if body.size_hint().lower() >= bytes_left || Instant::now() >= deadline {
            return;
        }

        // A timeout, an error and the end of the body all end the reading.
        let frame_deadline = deadline.min(Instant::now() + DISCARD_IDLE_TIMEOUT);
        let Ok(Some(Ok(frame))) = timeout_at(frame_deadline, body.frame()).await else { return };
        if let Some(data) = frame.data_ref() {
            bytes_left = bytes_left.saturating_sub(data.len() as u64);
        }
    }
}

/// The data of a body that has arrived so far. At most one of the two fields is not empty.
#[derive(Default)]
struct Buffer {
    /// The first piece, until a second one arrives. Most bodies have only one piece, which is then never copied.
    single_piece: Bytes,
    /// A copy of all pieces, once there are several.
    joined: Vec<u8>,
}

impl Buffer {
    fn len(&self) -> usize {
        self.single_piece.len() + self.joined.len()
    }

    /// Appends a piece. The caller has checked that the total length does not exceed `limit`.
    fn push(&mut self, piece: Bytes, limit: usize) {
        let old_len = self.len();
        if old_len == 0 {
            self.single_piece = piece;
            return;
        }

        // The capacity doubles, but not beyond `limit`, which the growth of a `Vec` would exceed.
        let new_len = old_len + piece.len();
        if self.joined.capacity() < new_len {
            let doubled = old_len.saturating_mul(2).min(limit);
            let capacity = new_len.max(doubled);
            self.joined.reserve_exact(capacity - self.joined.len());
        }

        self.joined.extend_from_slice(&mem::take(&mut self.single_piece));
        self.joined.extend_from_slice(&piece);
    }

    fn into_bytes(self) -> Bytes {
        if self.joined.is_empty() { self.single_piece } else { self.joined.into() }
    }
}
