//! The version number of a list of steps, which lets a store detect stale writes.
//!
//! The version is the first header of the encoded steps, and has a fixed width. A store can therefore read it at a
//! fixed offset without an extra column. It is deleted together with the steps.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{Encoder, StoredResponse, encoding};

/// The position of [`MARK`] in the encoding.
pub(crate) const START: usize = encoding::PREFIX;

/// The header line up to its value: the lengths of name and value, and the name.
pub(crate) const MARK: &[u8] = b"\0\x0d\0\0\0\x0asteps-version";

/// The number of decimal digits that follow the mark.
pub(crate) const DIGITS: usize = 10;

/// The position after the last digit.
pub(crate) const END: usize = START + MARK.len() + DIGITS;

static NAME: HeaderName = HeaderName::from_static("steps-version");

/// Returns the header that has to come first.
pub(crate) fn header(version: u32) -> (HeaderName, HeaderValue) {
    (NAME.clone(), HeaderValue::try_from(format!("{version:0DIGITS$}")).expect("digits are a valid value"))
}

impl StoredResponse {
    /// Sets the version of a list of steps. A renewal does not overwrite stored steps that have a higher version.
    #[allow(dead_code, reason = "not every set of features writes one")]
    pub(crate) fn with_version(self, version: u32) -> Self {
        if self.version() == Some(version) {
            return self;
        }
        let (others, body, trailers) = encoding::decode(&self.encoded);
        let mut headers = HeaderMap::from_iter([header(version)]);
        headers.extend(
            others.iter().filter(|(name, _)| **name != NAME).map(|(name, value)| (name.clone(), value.clone())),
        );
        let mut encoder =
            Encoder::new(self.status(), &headers, |_| true, body.len()).of_kind(encoding::kind(&self.encoded));
        encoder.push(&body);
        encoder.finish(trailers.as_ref(), |_| true)
    }

    /// Returns the version of steps, if they have one.
    pub(crate) fn version(&self) -> Option<u32> {
        str::from_utf8(self.encoded.get(START..END)?.strip_prefix(MARK)?).ok()?.parse().ok()
    }

    /// Returns whether these steps must not replace the stored ones.
    #[cfg(feature = "memory")]
    pub(crate) fn is_older_than(&self, stored: &Self) -> bool {
        self.version().zip(stored.version()).is_some_and(|(new, stored)| new < stored)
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
