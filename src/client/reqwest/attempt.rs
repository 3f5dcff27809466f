//! Sends one attempt of a request, and buffers its response within limits on time and size.
//!
//! The [middleware](super) calls [`send`] for each attempt. Reading the body belongs to the attempt, so that a response
//! that breaks off is retried like one that never arrived.

use std::{io, mem, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Extensions, header};
use http_body::Frame;
use http_body_util::StreamBody;
use reqwest::{Body, Request, Response, ResponseBuilderExt};
use reqwest_middleware::{Error, Next, Result};
use tokio::time::timeout;
use tower::BoxError;

use crate::client::{
    error_chain, is_safe,
    reason::{FinalRejection, RetryReason},
};

/// The limits of one attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// The time for the attempt, including the buffering of its response.
    pub(super) timeout: Duration,
    /// How many bytes of the response body are buffered.
    pub(super) buffer: usize,
}

/// How an attempt has ended.
pub(super) struct AttemptOutcome {
    pub(super) result: Result<Response>,
    /// `None` if the result is non-retryable.
    pub(super) retry_reason: Option<RetryReason>,
}

/// Passes a request to the `next` middleware once, and decides whether the result is retryable.
pub(super) async fn send(
    request: Request,
    extensions: &mut Extensions,
    next: Next<'_>,
    mut limits: Limits,
) -> AttemptOutcome {
    if let Some(request_timeout) = request.timeout() {
        limits.timeout = *request_timeout;
    }
    let is_safe_method = is_safe(request.method());

    // The status and `Retry-After` apply even if the body is truncated or times out.
    let mut head_reason = None;
    let exchange = async {
        let response = next.run(request, extensions).await?;
        head_reason = retry_reason(&response);

        // The caller of a download or an event stream reads the body while it arrives.
        if is_safe_method || is_event_stream(&response) {
            return Ok(response);
        }
        Ok(buffer_body(response, limits).await?)
    };

    match timeout(limits.timeout, exchange).await {
        // The reason is determined again, because the buffered body may have shown that a 409 is final.
        Ok(Ok(response)) => AttemptOutcome { retry_reason: retry_reason(&response), result: Ok(response) },
        Ok(Err(error)) if is_transient(&error) => AttemptOutcome::incomplete(error, head_reason),
        Ok(Err(error)) => AttemptOutcome { result: Err(error), retry_reason: head_reason },
        Err(_elapsed) => AttemptOutcome::incomplete(Error::middleware(timed_out()), head_reason),
    }
}

impl AttemptOutcome {
    /// Returns the outcome of an attempt whose response has not arrived completely, which is always retryable.
    fn incomplete(error: Error, head_reason: Option<RetryReason>) -> Self {
        Self { result: Err(error), retry_reason: Some(RetryReason::of_incomplete_response(head_reason)) }
    }
}

fn retry_reason(response: &Response) -> Option<RetryReason> {
    RetryReason::of_response(response.status(), response.headers(), response.extensions())
}

fn is_event_stream(response: &Response) -> bool {
    const MEDIA_TYPE: &[u8] = b"text/event-stream";

    let Some(content_type) = response.headers().get(header::CONTENT_TYPE) else {
        return false;
    };
    // Parameters such as a charset may follow the media type.
    let start = content_type.as_bytes().get(..MEDIA_TYPE.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(MEDIA_TYPE))
}

/// Reads a response's body until it ends or exceeds the limit, and returns a response that still has all of it.
async fn buffer_body(mut response: Response, limits: Limits) -> reqwest::Result<Response> {
    let mut head = take_head(&mut response);

    let mut buffered = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if buffered.len() + chunk.len() > limits.buffer {
            let body = resume_body([buffered.into(), chunk], response, limits.timeout);
            return Ok(head.map(|()| body).into());
        }
        buffered.extend_from_slice(&chunk);
    }

    FinalRejection::mark(head.status(), &buffered, head.extensions_mut());
    Ok(head.map(|()| buffered).into())
}

/// Moves everything but the body into a new response, which can be given another body.
fn take_head(response: &mut Response) -> http::Response<()> {
    // reqwest keeps the URL in an extension that only this builder can create.
    let mut head = http::Response::builder().url(response.url().clone()).body(()).expect("setting a URL cannot fail");
    *head.status_mut() = response.status();
    *head.version_mut() = response.version();
    *head.headers_mut() = mem::take(response.headers_mut());
    head.extensions_mut().extend(mem::take(response.extensions_mut()));
    head
}

/// Returns a body with the chunks that were already read from `response`, followed by its remaining chunks.
///
/// The body fails if the connection is idle for `idle_timeout`.
fn resume_body(already_read: [Bytes; 2], response: Response, idle_timeout: Duration) -> Body {
    let already_read = stream::iter(already_read.into_iter().filter(|chunk| !chunk.is_empty()).map(Ok));

    let remaining = stream::try_unfold(response, move |mut response| async move {
        let Ok(next_chunk) = timeout(idle_timeout, response.chunk()).await else {
            return Err(BoxError::from(timed_out()));
        };
        Ok(next_chunk?.map(|chunk| (chunk, response)))
    });

    let frames = already_read.chain(remaining).map(|chunk| chunk.map(Frame::data));
    Body::wrap(StreamBody::new(frames))
}

/// Returns whether a network failure has caused an error, which inner middleware may have wrapped.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Reqwest(error) => is_from_network(error),
        Error::Middleware(error) => error_chain(error.as_ref()).any(|cause| {
            cause.downcast_ref::<reqwest::Error>().is_some_and(is_from_network)
                || cause.downcast_ref::<Error>().is_some_and(is_transient)
        }),
    }
}

/// Returns whether reqwest has failed for another reason than an invalid request, a redirect or an error status.
fn is_from_network(error: &reqwest::Error) -> bool {
    !error.is_builder() && !error.is_redirect() && !error.is_status()
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the response did not arrive in time")
}
