//! Client middleware that adds idempotency keys to requests and retries them safely.
//!
//! With reqwest, use `ReqwestMiddleware` (feature `reqwest-middleware`). For a Tower client, such as hyper-util's,
//! combine these three in this order:
//!
//! * [`KeyLayer`] adds a new key to each unsafe request, such as a POST, that has none.
//! * [`RetryPolicy`], for `tower::retry::RetryLayer`, retries requests that have a key or an idempotent method. Their
//!   body has to implement `Clone`.
//! * [`BufferLayer`] reads the whole response body, so that a truncated response is retried too.
//!
//! **The server must support idempotency keys, or it will execute a retried request again.** For any other server, omit
//! [`KeyLayer`].
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use bytes::Bytes;
//! use http::Request;
//! use http_body_util::Full;
//! use hyper_util::{client::legacy::Client, rt::TokioExecutor};
//! use tower::{ServiceBuilder, ServiceExt, retry::RetryLayer, timeout::TimeoutLayer};
//! use tower_idempotency::client::{BufferLayer, KeyLayer, RetryPolicy};
//!
//! async fn pay() -> Result<(), tower::BoxError> {
//!     let http: Client<_, Full<Bytes>> =
//!         Client::builder(TokioExecutor::new()).build_http();
//!     // Create it once, and clone it for each request.
//!     let client = ServiceBuilder::new()
//!         .layer(KeyLayer::new())
//!         .layer(RetryLayer::new(RetryPolicy::new()))
//!         // Applies to each attempt. A server may let a retry wait for 35 s.
//!         .layer(TimeoutLayer::new(Duration::from_secs(45)))
//!         .layer(BufferLayer::new())
//!         .service(http);
//!
//!     let request = Request::post("http://localhost:3000/v1/charges")
//!         .body(Full::from("100 EUR"))?;
//!     let response = client.clone().oneshot(request).await?;
//!     println!("{}: {:?}", response.status(), response.into_body());
//!     Ok(())
//! }
//! ```
//!
//! # When retries are exhausted
//!
//! If the last attempt ends with an error, a 408, a 409, a 429 or a 5xx, you do not know whether the server executed
//! the request. Any other error status is just as inconclusive if an earlier attempt got no response. **Resend the
//! request only with its key,** which [`SentKey`] reports, or the customer may pay twice. After a final 409
//! `outcome-unknown`, [check whether the request took effect](crate::guide::behaviour#retry-rules-for-clients) before
//! you use a new key.
//!
//! For a payment, generate the key yourself, and save it with the order before the first attempt. Even another process
//! can then resend the request, for as long as the server retains the key:
//!
//! ```
//! use bytes::Bytes;
//! use http::Request;
//! use http_body_util::Full;
//!
//! /// An order, which is saved before the first attempt.
//! struct Order {
//!     key: uuid::Uuid,
//!     charge: Bytes,
//! }
//!
//! fn request(order: &Order) -> http::Result<Request<Full<Bytes>>> {
//!     Request::post("https://api.example.com/v1/charges")
//!         .header("Idempotency-Key", order.key.to_string())
//!         .body(order.charge.clone().into())
//! }
//! # let order = Order { key: uuid::Uuid::new_v4(), charge: Bytes::from("{}") };
//! # assert_eq!(request(&order)?.headers(), request(&order)?.headers());
//! # Ok::<(), http::Error>(())
//! ```

mod buffer;
mod policy;
mod reason;
#[cfg(feature = "reqwest-middleware")]
mod reqwest;
mod sent_key;

use std::{
    error::Error,
    iter,
    task::{Context, Poll},
};

use http::{HeaderMap, HeaderName, HeaderValue, Method, Request};
use tower::Service;
use tower_layer::Layer;

#[cfg(feature = "reqwest-middleware")]
pub use self::reqwest::ReqwestMiddleware;
pub use self::{
    buffer::{Buffer, BufferError, BufferLayer},
    policy::RetryPolicy,
    sent_key::SentKey,
};
use crate::{key::HEADERS, random::random_uuid};

/// Adds a random idempotency key (a version 4 UUID) to each unsafe request that has none.
///
/// All methods count as unsafe except GET, HEAD, OPTIONS, TRACE and QUERY. Put this layer outside the retry layer, so
/// that all attempts have the same key.
///
/// ```
/// use http::Request;
/// use tower::{ServiceBuilder, ServiceExt, service_fn};
/// use tower_idempotency::client::KeyLayer;
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let client = ServiceBuilder::new().layer(KeyLayer::new()).service(service_fn(
///     async |request: Request<()>| {
///         Ok::<_, std::convert::Infallible>(request.headers()["idempotency-key"].clone())
///     },
/// ));
/// let key = client.oneshot(Request::post("/v1/charges").body(()).unwrap()).await.unwrap();
/// assert_eq!(key.len(), 36);
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct KeyLayer {
    header: HeaderName,
    is_quoted: bool,
}

impl KeyLayer {
    /// Creates a layer that sends unquoted keys in the `Idempotency-Key` header. It adds no key to a request that has
    /// `X-Idempotency-Key`.
    #[must_use]
    pub fn new() -> Self {
        Self { header: HEADERS[0].clone(), is_quoted: false }
    }

    /// Sets the header for the key. Default: `Idempotency-Key`. Set the same header on the [`RetryPolicy`].
    ///
    /// ```
    /// use http::HeaderName;
    /// use tower_idempotency::client::{KeyLayer, RetryPolicy};
    ///
    /// let name = HeaderName::from_static("paypal-request-id");
    /// let keys = KeyLayer::new().header(name.clone());
    /// let retries = RetryPolicy::new().header(name);
    /// # let _ = (keys, retries);
    /// ```
    #[must_use]
    pub fn header(mut self, name: HeaderName) -> Self {
        self.header = name;
        self
    }

    /// Puts keys in double quotes, as the IETF draft requires. Default: no quotes, which is what other servers expect.
    ///
    /// ```
    /// use http::Request;
    /// use tower::{ServiceBuilder, ServiceExt, service_fn};
    /// use tower_idempotency::client::KeyLayer;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// let client = ServiceBuilder::new().layer(KeyLayer::new().quoted()).service(service_fn(
    ///     async |request: Request<()>| {
    ///         Ok::<_, std::convert::Infallible>(request.headers()["idempotency-key"].clone())
    ///     },
    /// ));
    /// let key = client.oneshot(Request::post("/v1/charges").body(()).unwrap()).await.unwrap();
    /// assert!(key.as_bytes().starts_with(b"\""));
    /// # }
    /// ```
    #[must_use]
    pub fn quoted(mut self) -> Self {
        self.is_quoted = true;
        self
    }
}

impl Default for KeyLayer {
    fn default() -> Self {
        Self::new()
    }
}

impl<S> Layer<S> for KeyLayer {
    type Service = Key<S>;

    fn layer(&self, inner: S) -> Key<S> {
        Key { inner, layer: self.clone() }
    }
}

/// The service created by [`KeyLayer`].
#[derive(Debug, Clone)]
pub struct Key<S> {
    inner: S,
    layer: KeyLayer,
}

impl<S, B> Service<Request<B>> for Key<S>
where
    S: Service<Request<B>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> S::Future {
        let header = &self.layer.header;
        if needs_key(request.method(), request.headers(), header) {
            request.headers_mut().insert(header.clone(), new_key(self.layer.is_quoted));
        }
        SentKey::report(request.extensions(), request.headers(), header);
        self.inner.call(request)
    }
}

/// Returns whether a request is unsafe and has no idempotency key yet.
fn needs_key(method: &Method, headers: &HeaderMap, header: &HeaderName) -> bool {
    !is_safe(method) && find_key(headers, header).is_none()
}

/// Returns a random idempotency key as the value of a header.
fn new_key(is_quoted: bool) -> HeaderValue {
    let key = random_uuid();
    let text = if is_quoted { format!("\"{key}\"") } else { key.to_string() };
    HeaderValue::try_from(text).expect("a UUID is visible ASCII")
}

/// Returns the idempotency key of a request, given the `header` that is configured for keys.
fn find_key<'a>(headers: &'a HeaderMap, header: &HeaderName) -> Option<&'a HeaderValue> {
    if let Some(key) = headers.get(header) {
        return Some(key);
    }

    // By default, the server reads a key from any of these headers, so each of them stands for the others.
    let is_default_header = HEADERS.contains(header);
    if is_default_header { HEADERS.iter().find_map(|name| headers.get(name)) } else { None }
}

/// Returns whether a method only reads, as defined in RFC 9110, section 9.2.1, and for QUERY in RFC 10008.
fn is_safe(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE) || method.as_str() == "QUERY"
}

/// Returns an error and then its sources, from the outermost to the innermost.
fn error_chain<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}
