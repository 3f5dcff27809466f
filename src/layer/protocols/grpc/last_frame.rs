//! Reads the status that gRPC-Web and Connect streams send in the last frame of their body.
//!
//! Browsers cannot read HTTP trailers, so these two variants of gRPC put the call's status into the body. The layer
//! needs that status to decide whether the response is stored for retries. Such a body is a sequence of frames:
//!
//! ```text
//! flags (1 byte)   length (4 bytes)   content
//! 0x00             12                 a message
//! 0x00             40                 another message
//! 0x80             17                 grpc-status: 14      <- the last frame; in Connect, 0x02 and JSON
//! ```
//!
//! The flags and the length are a frame's *prefix*. The layer feeds a response's body to a [`LastFrame`], piece by
//! piece, and gets the status as [`Trailers`].

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;

use super::{END_OF_STREAM_FLAG, GRPC_STATUS, Wire, code, web_text::Base64Decoder};

/// The flag of the frame with the trailers of gRPC-Web.
const TRAILERS_FLAG: u8 = 0x80;

/// The number of bytes before the content of a frame.
const PREFIX_LEN: usize = 5;

/// The trailers of a response, which may follow its body or be in its last frame.
pub(crate) struct Trailers {
    /// The HTTP trailers, which follow the body.
    pub(crate) sent: Option<Box<HeaderMap>>,
    /// The content of the body's last frame, converted to gRPC trailers.
    in_body: Option<Box<HeaderMap>>,
}

impl Trailers {
    /// Combines the HTTP trailers with those of `last_frame`, which must have read the whole body.
    pub(crate) fn new(sent: Option<Box<HeaderMap>>, last_frame: Option<LastFrame>) -> Self {
        let in_body = last_frame.and_then(LastFrame::into_trailers).map(Box::new);
        Self { sent, in_body }
    }

    /// Returns the trailers of a response whose whole body is buffered.
    pub(crate) fn of_whole(headers: &HeaderMap, body: &[u8], sent: Option<Box<HeaderMap>>) -> Self {
        let Some(mut last_frame) = LastFrame::for_response(headers) else {
            return Self { sent, in_body: None };
        };
        last_frame.push(body);
        Self::new(sent, Some(last_frame))
    }

    /// Returns the trailers by which the response is classified. Those in the body take precedence.
    pub(crate) fn effective(&self) -> Option<&HeaderMap> {
        self.in_body.as_deref().or(self.sent.as_deref())
    }
}

/// An incremental parser that skips the messages of a body and keeps only its last frame, so a stream may have any
/// length.
///
/// The two fields `bytes_to_skip` and `kept_bytes` say in which of three states the parser is:
///
/// | state | condition | next state |
/// | --- | --- | --- |
/// | skipping a message | `bytes_to_skip > 0` | reading a prefix |
/// | reading a prefix | fewer than [`PREFIX_LEN`] bytes are kept | one of the other two, by the flags |
/// | reading the last frame | a whole prefix is kept | none |
pub(crate) struct LastFrame {
    /// The decoder, if the body is `application/grpc-web-text`, which encodes its frames in base64.
    base64: Option<Base64Decoder>,
    /// The incomplete prefix of the next frame, or as much of the last frame as has arrived.
    kept_bytes: Vec<u8>,
    /// How many bytes of the current message are still to be skipped.
    bytes_to_skip: usize,
}

impl LastFrame {
    /// Creates a parser for the response with these headers, or returns `None` if its format has no such last frame.
    pub(crate) fn for_response(headers: &HeaderMap) -> Option<Self> {
        let base64 = match Wire::of(headers) {
            Wire::Grpc | Wire::ConnectUnary => return None,
            Wire::Web | Wire::WebJson | Wire::ConnectStream | Wire::ConnectStreamJson => None,
            Wire::WebText => Some(Base64Decoder::default()),
        };
        Some(Self { base64, kept_bytes: Vec::new(), bytes_to_skip: 0 })
    }

    /// Reads the next piece of the body, which may end anywhere within a frame.
    pub(crate) fn push(&mut self, piece: &[u8]) {
        match &mut self.base64 {
            Some(decoder) => {
                let decoded = decoder.decode(piece);
                self.read_frames(&decoded);
            }
            None => self.read_frames(piece),
        }
    }

    fn read_frames(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.bytes_to_skip > 0 {
                // Skipping a message.
                let skipped = self.bytes_to_skip.min(bytes.len());
                self.bytes_to_skip -= skipped;
                bytes = &bytes[skipped..];
            } else if self.kept_bytes.len() < PREFIX_LEN {
                // Reading a prefix.
                self.read_prefix_byte(bytes[0]);
                bytes = &bytes[1..];
            } else {
                // Reading the last frame. No frame follows it, so the rest of the body is its content.
                self.kept_bytes.extend_from_slice(bytes);
                return;
            }
        }
    }

    /// Reads one byte of a prefix. If that completes the prefix of a message, starts to skip the message.
    fn read_prefix_byte(&mut self, byte: u8) {
        self.kept_bytes.push(byte);
        let Some(&[flags, length @ ..]) = self.kept_bytes.first_chunk::<PREFIX_LEN>() else { return };

        let is_last_frame = flags & (TRAILERS_FLAG | END_OF_STREAM_FLAG) != 0;
        if !is_last_frame {
            self.bytes_to_skip = u32::from_be_bytes(length) as usize;
            self.kept_bytes.clear();
        }
    }

    /// Converts the last frame to gRPC trailers. Returns `None` if the body has no last frame that can be read.
    fn into_trailers(self) -> Option<HeaderMap> {
        let (&[flags, ..], content) = self.kept_bytes.split_first_chunk::<PREFIX_LEN>()?;
        match flags {
            TRAILERS_FLAG => Some(parse_web_trailers(content)),
            END_OF_STREAM_FLAG => parse_connect_error(content),
            // A compressed frame has a further flag, and cannot be read.
            _ => None,
        }
    }
}

/// Parses the trailers of gRPC-Web, which look like HTTP/1 headers. Malformed lines are skipped.
fn parse_web_trailers(content: &[u8]) -> HeaderMap {
    content.split(|byte| *byte == b'\n').filter_map(parse_trailer_line).collect()
}

fn parse_trailer_line(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    let name = HeaderName::from_bytes(&line[..colon]).ok()?;
    let value = HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?;
    Some((name, value))
}

/// Converts the JSON that ends a Connect stream to a `grpc-status`. Returns `None` unless the JSON reports an error.
fn parse_connect_error(content: &[u8]) -> Option<HeaderMap> {
    let end_of_stream: Value = serde_json::from_slice(content).ok()?;
    let error = &end_of_stream["error"];
    if error.is_null() {
        return None;
    }
    let code = code::from_connect_error(error).unwrap_or(code::UNKNOWN);
    Some(HeaderMap::from_iter([(GRPC_STATUS.clone(), code.into())]))
}
