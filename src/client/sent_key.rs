//! Tells a caller which key its request was sent with.
//!
//! The caller keeps one clone of a [`SentKey`], and another travels in the request's extensions. The middleware that
//! adds keys writes to that clone before it sends the request.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use http::{Extensions, HeaderMap, HeaderName, HeaderValue};

use super::find_key;

/// Reports the key that a request was sent with, so that you can resend the request after retries are exhausted.
///
/// Create a `SentKey` for each request, and put a clone in the request's extensions. [`KeyLayer`](super::KeyLayer) and
/// `ReqwestMiddleware` fill it in before the first attempt, so the key is available even after you have dropped the
/// call.
///
/// ```
/// use http::{Request, Response};
/// use tower::{ServiceBuilder, ServiceExt, service_fn};
/// use tower_idempotency::client::{KeyLayer, SentKey};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), http::Error> {
/// # let http = service_fn(async |_: Request<&str>| Err::<Response<()>, _>("the connection broke"));
/// let client = ServiceBuilder::new().layer(KeyLayer::new()).service(http);
/// let key = SentKey::new();
/// let request = Request::post("/v1/charges").extension(key.clone()).body("100 EUR")?;
/// assert!(client.oneshot(request).await.is_err());
///
/// // The charge may have been made, so a retry must use the same key.
/// let key = key.get().expect("a POST has a key");
/// let again =
///     Request::post("/v1/charges").header("Idempotency-Key", key).body("100 EUR")?;
/// # let _ = again;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct SentKey(Arc<Mutex<Option<HeaderValue>>>);

impl SentKey {
    /// Creates a `SentKey` that holds no key yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the value of the key's header, or `None` if the request has no key or has not been sent.
    #[must_use]
    pub fn get(&self) -> Option<HeaderValue> {
        self.lock().clone()
    }

    /// Copies a request's key from its headers to the `SentKey` in its extensions, if there is one.
    pub(super) fn report(extensions: &Extensions, headers: &HeaderMap, header: &HeaderName) {
        if let Some(sent_key) = extensions.get::<Self>() {
            *sent_key.lock() = find_key(headers, header).cloned();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Does not print the key, because extensions are often logged.
impl fmt::Debug for SentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SentKey").finish_non_exhaustive()
    }
}
