//! Tells a caller which key its request was sent with.

use std::{
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use http::{Extensions, HeaderMap, HeaderName, HeaderValue};

use super::find_key;

/// Tells you the key of a request, so you can send it again after the client gave up.
///
/// Create one for each request, and put a clone in the request's extensions. [`KeyLayer`](super::KeyLayer) and
/// `ReqwestMiddleware` fill it in before the first attempt, with their key or with yours. So you have the key after a
/// failed response, after an error of any type, and after a timeout of your own has dropped the call.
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
/// // The charge may have been made, so only this key is safe for another try.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Gives the key in these headers to the caller, if it asked for it.
    pub(super) fn report(extensions: &Extensions, headers: &HeaderMap, header: &HeaderName) {
        if let Some(Self(key)) = extensions.get() {
            *key.lock().unwrap_or_else(PoisonError::into_inner) = find_key(headers, header).cloned();
        }
    }
}

/// Does not print the key, because extensions are often logged.
impl fmt::Debug for SentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SentKey").finish_non_exhaustive()
    }
}
