//! Decodes the base64 of a gRPC-Web response with the type `application/grpc-web-text`.
//!
//! An ordinary decoder expects one whole text, with padding only at its end. Here, a server may encode each frame by
//! itself, so `=` can appear in the middle, as in `YQ==Yg==` for `ab`. The body also arrives in pieces that may end
//! after any character. This decoder handles both, and the library needs no dependency for it.
//!
//! It never fails, because the layer only reads along to find the call's status. The client gets the original text.

/// An incremental decoder, which keeps the bits of an incomplete byte from one piece to the next.
#[derive(Default)]
pub(super) struct Base64Decoder {
    /// The most recent bits, of which the lowest `pending_bits` do not fill a byte yet.
    buffer: u16,
    pending_bits: u8,
}

impl Base64Decoder {
    /// Decodes the next piece of text, and skips any character that is not base64.
    pub(super) fn decode(&mut self, text: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(text.len());
        for &character in text {
            let value = match character {
                b'A'..=b'Z' => character - b'A',
                b'a'..=b'z' => character - b'a' + 26,
                b'0'..=b'9' => character - b'0' + 52,
                b'+' => 62,
                b'/' => 63,
                b'=' => {
                    // The bits before the padding only fill up the last character, and belong to no byte.
                    self.pending_bits = 0;
                    continue;
                }
                _ => continue,
            };

            // Each character adds six bits. At most 12 are pending, so the bits that leave the buffer are used up.
            self.buffer = (self.buffer << 6) | u16::from(value);
            self.pending_bits += 6;
            if self.pending_bits >= 8 {
                self.pending_bits -= 8;
                bytes.push((self.buffer >> self.pending_bits) as u8);
            }
        }
        bytes
    }
}
