//! Which parts of an HTTP request go into its fingerprint.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use http::{HeaderName, request::Parts};

use crate::fingerprint::Fingerprint;

mod hashing;
mod json;
mod multipart;

pub(crate) use hashing::{Credentials, Hashing};

type Custom = dyn Fn(&Parts, &Bytes) -> Fingerprint + Send + Sync;

/// Decides which parts of a request have to be equal in a retry.
///
/// By default these parts count, each in full:
///
/// * The method.
/// * The path and the query as the client sent them. With the feature `axum`, this is also true in a nested router.
/// * `Content-Type`.
/// * The bytes of the body.
/// * The credentials, unless the layer has a [`scope`](crate::IdempotencyLayer::scope). These are `Cookie` and each
///   header whose name contains `account`, `auth`, `cert`, `client-id`, `consumer`, `credential`, `email`, `identity`,
///   `jwt`, `key`, `password`, `principal`, `secret`, `session`, `tenant`, `token` or `user`, such as `Authorization`
///   and `X-Api-Key`.
///
/// So if two callers send the same request with the same key, the second one is refused as a mismatch and never gets
/// the other's response. The disadvantage is that a retry is also refused if a cookie or a token has changed since the
/// first request. With a scope, both callers are served, and credentials may change. You need a scope in any case if
/// you distinguish callers by the host or by a client certificate that no header mentions, because these do not count.
///
/// Nothing else counts, so `Date`, `User-Agent`, signatures and tracing headers may differ between retries. To include
/// another header, use [`header`](Self::header).
///
/// ```
/// use http::HeaderName;
/// use tower_idempotency::Fingerprinter;
///
/// let policy = Fingerprinter::new().canonical_json().header(HeaderName::from_static("api-version"));
/// ```
#[derive(Clone, Default)]
pub struct Fingerprinter {
    custom: Option<Arc<Custom>>,
    canonical_json: bool,
    multipart: bool,
    headers: Vec<HeaderName>,
}

impl Fingerprinter {
    /// Includes the method, the path, the query, `Content-Type`, the bytes of the body, and the credentials if there is
    /// no scope.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses a function instead of the method, the path, the query, `Content-Type` and the body.
    ///
    /// The function gets the head of the request and the whole body. Its result is combined with the credentials, if
    /// the layer has no scope, and with each additional [`header`](Self::header).
    /// [`canonical_json`](Self::canonical_json) and [`multipart`](Self::multipart) have no effect on it. After a
    /// mismatch, the function is called again to recognize a record of an older release.
    ///
    /// ```
    /// use sha2::{Digest, Sha256};
    /// use tower_idempotency::{Fingerprint, Fingerprinter};
    ///
    /// // Requests with the same body are equal, whatever their path.
    /// let policy = Fingerprinter::custom(|_head, body| Fingerprint::from_bytes(Sha256::digest(body).into()));
    /// ```
    #[must_use]
    pub fn custom(function: impl Fn(&Parts, &Bytes) -> Fingerprint + Send + Sync + 'static) -> Self {
        Self { custom: Some(Arc::new(function)), ..Self::default() }
    }

    /// Includes one more request header with all its lines, in order. Adding a header twice has no effect.
    #[must_use]
    pub fn header(mut self, name: HeaderName) -> Self {
        if !self.headers.contains(&name) {
            self.headers.push(name);
        }
        self
    }

    /// Compares JSON bodies by their canonical form (RFC 8785), so whitespace, escapes and the order of members do not
    /// matter. Default: off.
    ///
    /// This applies to `application/json` and `*/*+json`. The raw bytes are compared instead if the canonical form
    /// could make two different bodies equal. This is the case if the body
    ///
    /// * is not valid JSON or not I-JSON (RFC 7493: unique member names, no lone surrogates, no noncharacters),
    /// * is nested deeper than 128 levels, or
    /// * contains a number that a double cannot represent exactly, such as `9007199254740993` or `1e400`. A number
    ///   counts as exact if it equals the shortest decimal form of its double, as `0.1` and `10.50` do.
    #[must_use]
    pub fn canonical_json(mut self) -> Self {
        self.canonical_json = true;
        self
    }

    /// Compares multipart bodies by their parts, so the boundary does not matter. Default: off.
    ///
    /// This applies to `multipart/*` with a valid boundary. The preamble, the epilogue and every byte of every part
    /// count, including the headers of the parts. The raw bytes are compared instead if the body does not follow RFC
    /// 2046, section 5.1.1, or if the text of its boundary occurs outside of the delimiters.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use tower_idempotency::{Fingerprinter, IdempotencyLayer, MemoryStore};
    ///
    /// // Browsers use a new boundary for each attempt.
    /// let uploads = IdempotencyLayer::new(MemoryStore::new()).fingerprint(Fingerprinter::new().multipart());
    /// # let _ = uploads;
    /// # }
    /// ```
    #[must_use]
    pub fn multipart(mut self) -> Self {
        self.multipart = true;
        self
    }

    /// Starts the fingerprint of a request. `credentials` is `None` if a scope already distinguishes callers.
    pub(crate) fn start(&self, head: &Parts, credentials: Option<&Credentials<'_>>) -> Hashing {
        Hashing::new(self, head, credentials)
    }
}

impl fmt::Debug for Fingerprinter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprinter")
            .field("custom", &self.custom.is_some())
            .field("canonical_json", &self.canonical_json)
            .field("multipart", &self.multipart)
            .field("headers", &self.headers)
            .finish()
    }
}

#[cfg(test)]
mod tests;
