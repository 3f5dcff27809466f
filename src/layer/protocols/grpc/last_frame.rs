//! Parses the status that gRPC-Web and Connect streams send in their last frame.

use http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::Value;

use super::{END_OF_STREAM, STATUS, UNKNOWN, Wire, connect_code};

/// The flag of the frame with the trailers of gRPC-Web.
const TRAILERS: u8 = 0x80;
/// A frame begins with its flags and four bytes of length.
const PREFIX: usize = 5;

/// Follows the frames of a body. It keeps only the last one, so a stream may have any length.
pub(crate) struct LastFrame {
    wire: Wire,
    /// The prefix that is being read, or all of the last frame so far.
    frame: Vec<u8>,
    /// How many bytes of a message are still to come.
    message_left: usize,
    /// The bits of base64 that fill no byte yet, and their number.
    bits: (u16, u8),
}

/// The trailers of a response, wherever it has them.
pub(crate) struct Trailers {
    /// Those that follow the body.
    pub(crate) sent: Option<Box<HeaderMap>>,
    in_body: Option<Box<HeaderMap>>,
}

impl LastFrame {
    /// Returns `None` if a response with these headers has no status in its body.
    pub(crate) fn expect(headers: &HeaderMap) -> Option<Self> {
        let wire = Wire::of(headers);
        (!matches!(wire, Wire::Grpc | Wire::Plain)).then(|| Self {
            wire,
            frame: Vec::new(),
            message_left: 0,
            bits: (0, 0),
        })
    }

    /// Reads the next piece of the body.
    pub(crate) fn push(&mut self, piece: &[u8]) {
        let decoded = (self.wire == Wire::WebText).then(|| self.decode(piece));
        let mut piece = decoded.as_deref().unwrap_or(piece);
        while !piece.is_empty() {
            if self.message_left > 0 {
                let skipped = self.message_left.min(piece.len());
                self.message_left -= skipped;
                piece = &piece[skipped..];
            } else if self.frame.len() >= PREFIX {
                return self.frame.extend_from_slice(piece);
            } else {
                self.frame.push(piece[0]);
                piece = &piece[1..];
                if let [flags, a, b, c, d] = self.frame[..]
                    && flags & (TRAILERS | END_OF_STREAM) == 0
                {
                    self.message_left = u32::from_be_bytes([a, b, c, d]) as usize;
                    self.frame.clear();
                }
            }
        }
    }

    /// Each frame may have padding of its own.
    fn decode(&mut self, text: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(text.len());
        let (bits, number) = &mut self.bits;
        for letter in text {
            let value = match letter {
                b'A'..=b'Z' => letter - b'A',
                b'a'..=b'z' => letter - b'a' + 26,
                b'0'..=b'9' => letter - b'0' + 52,
                b'+' => 62,
                b'/' => 63,
                _ => {
                    *number = if *letter == b'=' { 0 } else { *number };
                    continue;
                }
            };
            *bits = *bits << 6 | u16::from(value);
            *number += 6;
            if *number >= 8 {
                *number -= 8;
                bytes.push((*bits >> *number) as u8);
            }
        }
        bytes
    }

    /// Returns what the frame says, as the trailers of gRPC. A compressed frame cannot be read.
    fn into_trailers(self) -> Option<HeaderMap> {
        let content = self.frame.get(PREFIX..)?;
        match self.frame[0] {
            TRAILERS => {
                let field = |line: &[u8]| {
                    let (name, value) = line.split_at(line.iter().position(|byte| *byte == b':')?);
                    Some((HeaderName::from_bytes(name).ok()?, HeaderValue::from_bytes(value[1..].trim_ascii()).ok()?))
                };
                Some(content.split(|byte| *byte == b'\n').filter_map(field).collect())
            }
            END_OF_STREAM => {
                let end = serde_json::from_slice::<Value>(content).ok()?;
                let error = end.get("error").filter(|error| !error.is_null())?;
                Some(HeaderMap::from_iter([(STATUS.clone(), connect_code(error).unwrap_or(UNKNOWN).into())]))
            }
            _ => None,
        }
    }
}

impl Trailers {
    pub(crate) fn new(sent: Option<Box<HeaderMap>>, last: Option<LastFrame>) -> Self {
        Self { sent, in_body: last.and_then(LastFrame::into_trailers).map(Box::new) }
    }

    /// Like `new`, for a body that is complete.
    pub(crate) fn of_whole(headers: &HeaderMap, body: &[u8], sent: Option<Box<HeaderMap>>) -> Self {
        let Some(mut last) = LastFrame::expect(headers) else { return Self { sent, in_body: None } };
        last.push(body);
        Self::new(sent, Some(last))
    }

    /// Returns the fields by which the response is classified.
    pub(crate) fn as_deref(&self) -> Option<&HeaderMap> {
        self.in_body.as_deref().or(self.sent.as_deref())
    }
}
