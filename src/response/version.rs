//! The version number of a step list, which lets a store ignore a write that arrives late.
//!
//! Each write replaces a [record's](../../ARCHITECTURE.md#glossary) whole step list. If a write that had timed out
//! arrived after a newer one, it would erase finished steps. So the journal numbers its lists, and a store keeps the
//! list with the higher version.
//!
//! The version is the first header of the encoded list, and has a fixed width. A store's SQL or Lua can therefore read
//! it at a fixed offset, without an extra column. It is deleted together with the steps.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{Encoder, StoredResponse, encoding};

/// The offset of [`MARK`] in an encoded list.
pub(crate) const START: usize = encoding::PREFIX_LEN;

/// The encoded header line up to its value: the length of the name (13), the length of the value (10), and the name.
pub(crate) const MARK: &[u8] = b"\0\x0d\0\0\0\x0asteps-version";

/// The number of decimal digits that follow [`MARK`]. They are enough for any `u32`.
pub(crate) const DIGITS: usize = 10;

/// The offset after the version's last digit.
pub(crate) const END: usize = START + MARK.len() + DIGITS;

static NAME: HeaderName = HeaderName::from_static("steps-version");

/// Returns the header with this version. It has to be the first header of the list.
pub(crate) fn header(version: u32) -> (HeaderName, HeaderValue) {
    let digits = format!("{version:0DIGITS$}");
    (NAME.clone(), HeaderValue::try_from(digits).expect("digits are a valid value"))
}

impl StoredResponse {
    /// Returns this step list with the given version, and otherwise unchanged.
    #[allow(dead_code, reason = "not every set of features writes one")]
    pub(crate) fn with_version(self, version: u32) -> Self {
        if self.version() == Some(version) {
            return self;
        }
        let parts = encoding::decode(&self.encoded);

        let mut headers = HeaderMap::from_iter([header(version)]);
        let other_headers = parts.headers.iter().filter(|(name, _)| **name != NAME);
        headers.extend(other_headers.map(|(name, value)| (name.clone(), value.clone())));

        let mut encoder = Encoder::new(self.status(), &headers, |_| true, parts.body.len());
        encoder.set_kind(encoding::kind(&self.encoded));
        encoder.push(&parts.body);
        encoder.finish(parts.trailers.as_ref(), |_| true)
    }

    /// Returns the version of this step list, if it has one.
    pub(crate) fn version(&self) -> Option<u32> {
        let first_header = self.encoded.get(START..END)?;
        let digits = first_header.strip_prefix(MARK)?;
        str::from_utf8(digits).ok()?.parse().ok()
    }

    /// Returns whether this step list must not replace the `stored` list. That needs a version in both.
    #[cfg(feature = "memory")]
    pub(crate) fn is_older_than(&self, stored: &Self) -> bool {
        match (self.version(), stored.version()) {
            (Some(version), Some(stored_version)) => version < stored_version,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Response, StatusCode};

    use super::*;

    #[test]
    fn a_version_changes_nothing_else_and_survives_a_store() {
        let plain = StoredResponse::of(&Response::builder().header("a", "b").body("steps".into()).unwrap());
        for steps in [plain, StoredResponse::sealed(StatusCode::OK, b"steps")] {
            let written = steps.clone().with_version(7).with_version(u32::MAX);
            let read = StoredResponse::from_encoded(written.as_encoded().clone()).unwrap();
            assert_eq!((steps.version(), read.version()), (None, Some(u32::MAX)));
            assert_eq!((read.body(), read.is_sealed()), (steps.body(), steps.is_sealed()));
            assert_eq!(read.decode().0.headers().len(), steps.decode().0.headers().len() + 1);
        }
    }
}
