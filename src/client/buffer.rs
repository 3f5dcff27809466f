//! Buffers response bodies, so that a truncated response is retried.
//!
//! Tower's retry layer decides as soon as a response's headers arrive, so it would never see a body that breaks off.
//! [`Buffer`] reads the body first, and turns its failure into a [`BufferError`], which the
//! [`RetryPolicy`](super::RetryPolicy) examines.

use std::{
    any::Any,
    error::Error as StdError,
    fmt,
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response, response::Parts};
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use tower::{BoxError, Service};
use tower_layer::Layer;

use super::{error_chain, reason::FinalRejection};

/// How many bytes of a response body are buffered by default.
pub(super) const DEFAULT_BUFFER_LIMIT: usize = 1 << 20;

/// Reads the whole body of each response before it returns the response.
///
/// Put this layer inside the retry layer, next to the HTTP client, so that a truncated response is retried.
///
/// The resulting body is a [`Full`](http_body_util::Full), and trailers are dropped. If a body exceeds the limit, the
/// caller gets an error for which [`BufferError::is_too_long`] is true. So omit this layer if responses can be
/// arbitrarily large.
///
/// ```
/// use tower_idempotency::client::BufferLayer;
///
/// let layer = BufferLayer::new().limit(64 * 1024);
/// # let _ = layer;
/// ```
#[derive(Debug, Clone, Copy)]
pub struct BufferLayer {
    limit: usize,
}

impl BufferLayer {
    /// Creates a layer that buffers bodies of up to 1 MiB.
    #[must_use]
    pub fn new() -> Self {
        Self { limit: DEFAULT_BUFFER_LIMIT }
    }

    /// Sets the maximum length of a body in bytes. Default: 1 MiB (1,048,576).
    #[must_use]
    pub fn limit(mut self, bytes: usize) -> Self {
        self.limit = bytes;
        self
    }
}

impl Default for BufferLayer {
    fn default() -> Self {
        Self::new()
    }
}

impl<S> Layer<S> for BufferLayer {
    type Service = Buffer<S>;

    fn layer(&self, inner: S) -> Buffer<S> {
        Buffer { inner, limit: self.limit }
    }
}

/// The service created by [`BufferLayer`].
#[derive(Debug, Clone)]
pub struct Buffer<S> {
    inner: S,
    limit: usize,
}

type Buffered = Result<Response<http_body_util::Full<Bytes>>, BufferError>;

impl<S, B, R> Service<Request<B>> for Buffer<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Error: Into<BoxError>,
    S::Future: Send + 'static,
    R: Body + Send + 'static,
    R::Data: Send,
    R::Error: Into<BoxError>,
{
    type Response = Response<http_body_util::Full<Bytes>>;
    type Error = BufferError;
    type Future = Pin<Box<dyn Future<Output = Buffered> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BufferError>> {
        self.inner.poll_ready(cx).map_err(BufferError::new)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let response_future = self.inner.call(request);
        let limit = self.limit;

        Box::pin(async move {
            let (mut head, body) = response_future.await.map_err(BufferError::new)?.into_parts();
            let body = match Limited::new(body, limit).collect().await {
                Ok(collected) => collected.to_bytes(),
                Err(cause) => return Err(BufferError { cause, head: Some(Box::new(head)) }),
            };

            // The retry policy is generic over the body, so it cannot read the name of a rejection itself.
            FinalRejection::mark(head.status, &body, &mut head.extensions);
            Ok(Response::from_parts(head, body.into()))
        })
    }
}

/// The error of a [`BufferLayer`]: the response did not arrive, was truncated, or exceeded the limit.
pub struct BufferError {
    cause: BoxError,
    /// The status and the headers of the response, if only its body has failed.
    head: Option<Box<Parts>>,
}

impl BufferError {
    /// Creates the error for a request that has got no response at all.
    fn new(cause: impl Into<BoxError>) -> Self {
        Self { cause: cause.into(), head: None }
    }

    /// Returns whether the response body exceeded the limit. A retry would get the same response.
    #[must_use]
    pub fn is_too_long(&self) -> bool {
        self.cause.is::<LengthLimitError>()
    }

    /// Returns the status and headers of the response, if they arrived.
    #[must_use]
    pub fn head(&self) -> Option<&Parts> {
        self.head.as_deref()
    }

    /// Finds a `BufferError` in a service's error, also if another Tower layer has boxed or wrapped it.
    pub(super) fn find(error: &dyn Any) -> Option<&Self> {
        if let Some(buffer_error) = error.downcast_ref::<Self>() {
            return Some(buffer_error);
        }

        let boxed = error.downcast_ref::<BoxError>()?;
        error_chain(boxed.as_ref()).find_map(|cause| cause.downcast_ref::<Self>())
    }
}

/// Prints the status of the response but no headers, because these may be secret.
impl fmt::Debug for BufferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.head().map(|head| head.status);
        f.debug_struct("BufferError").field("cause", &self.cause).field("status", &status).finish()
    }
}

impl fmt::Display for BufferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_too_long() {
            f.write_str("the response body exceeds the buffer limit")
        } else {
            f.write_str("no complete response was received")
        }
    }
}

impl StdError for BufferError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&*self.cause)
    }
}
