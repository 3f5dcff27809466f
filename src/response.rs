//! The stored response: a versioned encoding of status, headers, body and trailers.
//!
//! A front end encodes a response as a [`StoredResponse`], a store saves its bytes, and a replay decodes them again.
//! Step lists and receipts use the same container. [`encoding`] has the binary format, and [`version`] the header by
//! which a store recognizes an outdated step list.

use std::fmt;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Response, StatusCode};

mod encoding;
pub(crate) mod version;

pub(crate) use encoding::Encoder;
use encoding::Kind;

/// A response encoded for a store, as opaque bytes with a format version and a checksum.
///
/// It contains either a whole response (status, headers, body and trailers), or only the status of a response that
/// cannot be replayed. A store wrapper may have encrypted the content. Clones share the bytes.
///
/// ```
/// use http::{Response, StatusCode};
/// use tower_idempotency::StoredResponse;
///
/// let response = Response::builder()
///     .status(201)
///     .header("location", "/v1/charges/7")
///     .body("{}".into())
///     .unwrap();
/// let stored = StoredResponse::of(&response);
/// let kept_by_a_store = stored.as_encoded().to_vec();
///
/// let read = StoredResponse::from_encoded(kept_by_a_store)?;
/// assert_eq!(read.status(), StatusCode::CREATED);
/// assert_eq!(read.to_response().unwrap().headers()["location"], "/v1/charges/7");
/// # Ok::<(), tower_idempotency::DamagedResponse>(())
/// ```
#[doc(alias = "cached_response")]
#[derive(Clone, PartialEq, Eq)]
pub struct StoredResponse {
    /// These bytes were checked when they were created or read, so decoding them cannot fail.
    encoded: Bytes,
}

impl StoredResponse {
    /// Encodes a whole response with all its headers, but without trailers.
    ///
    /// # Panics
    ///
    /// Panics if the headers or the body are 4 GiB or longer.
    #[must_use]
    pub fn of(response: &Response<Bytes>) -> Self {
        Self::filtered(response, |_| true)
    }

    /// Encodes only the status of a response that was sent but cannot be replayed.
    #[must_use]
    pub fn not_replayable(status: StatusCode) -> Self {
        Encoder::without_headers(Kind::NotReplayable, status, &[])
    }

    /// Encodes content that a store wrapper has transformed, such as an encrypted response. The status stays readable.
    ///
    /// The wrapper has to decode a sealed response before the layer gets it. Otherwise the record counts as unreadable.
    ///
    /// # Panics
    ///
    /// Panics if the content is 4 GiB or longer.
    #[must_use]
    pub fn sealed(status: StatusCode, content: &[u8]) -> Self {
        Encoder::without_headers(Kind::Sealed, status, content)
    }

    /// Encodes a whole response with the headers that `keep` accepts, but without trailers.
    pub(crate) fn filtered(response: &Response<Bytes>, keep: impl Fn(&HeaderName) -> bool) -> Self {
        let mut encoder = Encoder::new(response.status(), response.headers(), keep, response.body().len());
        encoder.push(response.body());
        encoder.finish(None, |_| true)
    }

    /// Reads and validates the bytes that [`as_encoded`](Self::as_encoded) has returned.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not exactly what this or an earlier version of the crate has written.
    pub fn from_encoded(encoded: impl Into<Bytes>) -> Result<Self, DamagedResponse> {
        let encoded = encoded.into();
        encoding::check(&encoded)?;
        Ok(Self { encoded })
    }

    /// Wraps bytes that came from another `StoredResponse`, without checking them again.
    #[cfg(feature = "memory")]
    pub(crate) fn from_checked(encoded: Bytes) -> Self {
        Self { encoded }
    }

    /// Returns the bytes that a store has to save. [`from_encoded`](Self::from_encoded) reads them back.
    #[must_use]
    pub fn as_encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Returns the status of the first response.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        encoding::status(&self.encoded)
    }

    /// Returns whether this contains the whole response, and not only its status.
    #[must_use]
    pub fn is_replayable(&self) -> bool {
        encoding::kind(&self.encoded) == Kind::Replayable
    }

    /// Returns whether a store wrapper has to decode this response before it can be replayed.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        encoding::kind(&self.encoded) == Kind::Sealed
    }

    /// Returns the content that was passed to [`sealed`](Self::sealed), or `None` if the response is not sealed.
    #[must_use]
    pub fn sealed_content(&self) -> Option<Bytes> {
        self.is_sealed().then(|| self.body())
    }

    /// Decodes status, headers and body, but no trailers. Returns `None` if the response cannot be replayed.
    ///
    /// The result includes the layer's internal headers, so that a store wrapper can encode it again without losing
    /// them. To get a response for a client, use [`IdempotencyLayer::status`](crate::IdempotencyLayer::status).
    #[must_use]
    pub fn to_response(&self) -> Option<Response<Bytes>> {
        if !self.is_replayable() {
            return None;
        }
        let (response, _trailers) = self.decode();
        Some(response)
    }

    /// Decodes the response, and its trailers if it has any. The headers have their original order.
    pub(crate) fn decode(&self) -> (Response<Bytes>, Option<HeaderMap>) {
        let parts = encoding::decode(&self.encoded);
        let mut response = Response::new(parts.body);
        *response.status_mut() = self.status();
        *response.headers_mut() = parts.headers;
        (response, parts.trailers)
    }

    /// Returns the body without copying it.
    pub(crate) fn body(&self) -> Bytes {
        encoding::body(&self.encoded)
    }
}

impl fmt::Debug for StoredResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredResponse")
            .field("status", &self.status().as_u16())
            .field("is_replayable", &self.is_replayable())
            .field("len", &self.encoded.len())
            .finish()
    }
}

/// The error for bytes that are not a stored response: they are truncated, changed, or in another version of the
/// format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DamagedResponse(&'static str);

impl fmt::Display for DamagedResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the stored response cannot be read: {}", self.0)
    }
}

impl std::error::Error for DamagedResponse {}

/// Returns whether a status says that the server has failed, so clients send the same request again.
pub(crate) fn is_failure(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT
}

/// The name of the header that marks a replay.
pub(crate) static REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
