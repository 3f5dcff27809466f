//! Feeds the parts of a request to SHA-256 in such a way that different requests never give the same input.
//!
//! Simply joining the parts would make the path `/ab` with the query `c` equal to the path `/a` with the query `bc`. So
//! each value says where it ends:
//!
//! ```text
//! number     LEB128
//! flag       0 or 1
//! field      number (the length), bytes
//! optional   flag 0, or flag 1 and a field
//! list       flag 1 and a field for each item, then flag 0
//! ```
//!
//! The resulting hash is stored as the request's *fingerprint*, and a retry has to have the same one. So this encoding
//! must never change, or retries would be rejected after an upgrade.

use std::ops::Range;

use http::{HeaderMap, HeaderName};
use sha2::{Digest as _, Sha256};

use super::Layout;
use crate::{fingerprint::Fingerprint, layer::request::fingerprinter::multipart::Multipart};

/// The first bytes of every hash input.
const VERSION: &[u8] = b"idk1";

/// A hasher that delimits each value.
///
/// The only exception is a body, whose length may be unknown while it arrives. Such a body comes last, and only the
/// byte of the [`Layout`], which says how the request was read, follows it.
#[derive(Debug, Clone)]
pub(super) struct HashInput(Sha256);

impl HashInput {
    pub(super) fn new() -> Self {
        Self(Sha256::new_with_prefix(VERSION))
    }

    /// Adds all lines of a header as a list, in order.
    pub(super) fn add_header_lines(&mut self, headers: &HeaderMap, name: &HeaderName) {
        for line in headers.get_all(name) {
            self.add_list_item(line.as_bytes());
        }
        self.end_list();
    }

    pub(super) fn add_multipart(&mut self, multipart: &Multipart<'_>) {
        self.add_optional(multipart.preamble);
        self.add_number(multipart.parts.len());
        for part in &multipart.parts {
            self.add_field(part);
        }
        self.add_optional(multipart.epilogue);
    }

    /// Adds the next item of a list, which has to be closed with [`end_list`](Self::end_list).
    pub(super) fn add_list_item(&mut self, bytes: &[u8]) {
        self.add_optional(Some(bytes));
    }

    pub(super) fn end_list(&mut self) {
        self.add_optional(None);
    }

    /// Adds a field that may be absent. An absent field differs from an empty one.
    pub(super) fn add_optional(&mut self, bytes: Option<&[u8]>) {
        self.add_flag(bytes.is_some());
        if let Some(bytes) = bytes {
            self.add_field(bytes);
        }
    }

    /// Adds the length of `bytes`, and then the bytes themselves.
    pub(super) fn add_field(&mut self, bytes: &[u8]) {
        self.add_number(bytes.len());
        self.0.update(bytes);
    }

    /// Adds a field as if it had zeros in the `zeroed` ranges, which must ascend and have at most four bytes each.
    pub(super) fn add_field_with_zeros(&mut self, bytes: &[u8], zeroed: &[Range<usize>]) {
        const ZEROS: [u8; 4] = [0; 4];

        self.add_number(bytes.len());
        let mut position = 0;
        for range in zeroed {
            self.0.update(&bytes[position..range.start]);
            self.0.update(&ZEROS[..range.len()]);
            position = range.end;
        }
        self.0.update(&bytes[position..]);
    }

    /// Adds a count or a length as a variable-length integer (LEB128). This keeps the input short, so small requests
    /// need fewer SHA-256 blocks.
    pub(super) fn add_number(&mut self, mut number: usize) {
        const CONTINUATION_BIT: u8 = 0x80;

        while number >= usize::from(CONTINUATION_BIT) {
            self.0.update([number as u8 | CONTINUATION_BIT]);
            number >>= 7;
        }
        self.0.update([number as u8]);
    }

    pub(super) fn add_flag(&mut self, flag: bool) {
        self.0.update([u8::from(flag)]);
    }

    /// Adds a piece of the body without its length. Only further pieces of the body may follow.
    pub(super) fn add_body(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    pub(super) fn finish(mut self, layout: Layout) -> Fingerprint {
        self.0.update([layout as u8]);
        Fingerprint::from_bytes(self.0.finalize().into())
    }
}
