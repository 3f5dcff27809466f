//! The body type of the requests and responses that pass through the layer.
//!
//! The layer passes some bodies on untouched. Others it has buffered to hash or store them, has loaded from its store,
//! or receives from a task that streams them. A service has only one body type, so [`Body`] covers all of these:
//!
//! | type | role |
//! | --- | --- |
//! | [`Body`] | the public type: either the application's body or an `OwnBody` |
//! | [`OwnBody`] | a body whose data the layer holds or receives itself |
//! | [`Content`] | the same choice as `Body`, for the function `guard`, which does not know the application's type |
//!
//! The *replay marker* is the header `Idempotent-Replayed`, which tells a client that it has got a stored response. If
//! a handler's fresh response has it as a trailer, the layer removes it.

use std::{
    fmt, mem,
    panic::{RefUnwindSafe, UnwindSafe},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use pin_project_lite::pin_project;
use tokio::sync::{
    OwnedSemaphorePermit,
    mpsc::{self, UnboundedReceiver, UnboundedSender},
};
use tower::BoxError;

use crate::layer::framing::remove_replay_marker;

pin_project! {
    /// The body of the requests that a guarded service receives and of the responses that it returns.
    ///
    /// If a request is not guarded, this type wraps the original body of type `B` and passes on its data and errors.
    /// The body of a guarded request has already been read into memory.
    pub struct Body<B: HttpBody> {
        #[pin]
        kind: Kind<B>,
    }
}

pin_project! {
    #[project = KindProjection]
    enum Kind<B> {
        Passed { #[pin] body: B, removes_replay_marker: bool },
        Own { body: OwnBody },
    }
}

impl<B: HttpBody<Data = Bytes>> Body<B> {
    /// Converts the body that `guard` has returned. `restore` gives the inner service's body its original type back.
    pub(crate) fn new<T>(content: Content<T>, restore: impl FnOnce(T) -> B) -> Self {
        match content {
            Content::Passed(body) => Self::passed(restore(body)),
            Content::Unmarked(body) => Self { kind: Kind::Passed { body: restore(body), removes_replay_marker: true } },
            Content::Own(body) => Self::own(body),
        }
    }

    /// Passes a body through unchanged.
    pub(crate) fn passed(body: B) -> Self {
        Self { kind: Kind::Passed { body, removes_replay_marker: false } }
    }

    /// Wraps a body that the layer has read or created.
    pub(crate) fn own(body: OwnBody) -> Self {
        Self { kind: Kind::Own { body } }
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>>> HttpBody for Body<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.project().kind.project() {
            KindProjection::Passed { body, removes_replay_marker } => match body.poll_frame(cx).map_err(Into::into) {
                Poll::Ready(Some(Ok(frame))) if *removes_replay_marker => {
                    Poll::Ready(Some(Ok(without_replay_marker(frame))))
                }
                other => other,
            },
            KindProjection::Own { body } => body.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.kind {
            Kind::Passed { body, .. } => body.is_end_stream(),
            Kind::Own { body } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.kind {
            Kind::Passed { body, .. } => body.size_hint(),
            Kind::Own { body } => body.size_hint(),
        }
    }
}

// Only the boxed error of a broken body lacks these traits. That error is moved out whole, so a panic cannot leave it
// in an inconsistent state.
impl<B: HttpBody + UnwindSafe> UnwindSafe for Body<B> {}
impl<B: HttpBody + RefUnwindSafe> RefUnwindSafe for Body<B> {}

/// Returns an empty body. tower-http layers that create responses, such as `CorsLayer` and `TimeoutLayer`, need this.
impl<B: HttpBody<Data = Bytes>> Default for Body<B> {
    fn default() -> Self {
        Self::own(OwnBody::empty())
    }
}

impl<B: HttpBody> fmt::Debug for Body<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            Kind::Passed { .. } => "Body::Passed",
            Kind::Own { body: OwnBody::Buffered { .. } } => "Body::Buffered",
            Kind::Own { body: OwnBody::Streaming { .. } } => "Body::Flowing",
            Kind::Own { body: OwnBody::Broken { .. } } => "Body::Broken",
        })
    }
}

/// A body of any type, which can be moved to another task.
pub(crate) type BoxBody = Pin<Box<dyn HttpBody<Data = Bytes, Error = BoxError> + Send>>;

/// The body of a response as `guard` returns it. `B` stands for the body of the inner service.
pub(crate) enum Content<B> {
    /// The inner service's body, which is passed on unchanged.
    Passed(B),
    /// The inner service's body for a response that is not a replay, so the replay marker is removed from its trailers.
    Unmarked(B),
    /// A body that the layer has read or created.
    Own(OwnBody),
}

impl<B> From<Bytes> for Content<B> {
    fn from(data: Bytes) -> Self {
        Self::Own(OwnBody::buffered(data, None))
    }
}

/// A body whose data the layer has read or created.
pub(crate) enum OwnBody {
    /// A complete body in memory.
    Buffered { data: Bytes, trailers: Option<Box<HeaderMap>> },
    /// A body that another task is still producing. It becomes `Buffered` or `Broken` when the stream ends.
    Streaming { pieces: UnboundedReceiver<Piece>, bytes_left: Option<u64> },
    /// A body that yields its data, returns `Pending` once, and then fails.
    Broken { data: Bytes, has_paused: bool, error: Option<BoxError> },
}

impl OwnBody {
    /// Creates a complete body.
    pub(crate) fn buffered(data: Bytes, trailers: Option<Box<HeaderMap>>) -> Self {
        Self::Buffered { data, trailers }
    }

    /// Creates a body, and the sender through which another task produces it. `length` is the body's length in bytes,
    /// if that is known.
    pub(crate) fn streaming(length: Option<u64>) -> (Self, UnboundedSender<Piece>) {
        let (sender, pieces) = mpsc::unbounded_channel();
        (Self::Streaming { pieces, bytes_left: length }, sender)
    }

    /// Creates a body that yields the data that was already buffered, and then the error that ended the original body.
    pub(crate) fn broken(data: Bytes, error: BoxError) -> Self {
        Self::Broken { data, has_paused: false, error: Some(error) }
    }

    fn empty() -> Self {
        Self::buffered(Bytes::new(), None)
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self {
            Self::Buffered { data, trailers } => {
                if !data.is_empty() {
                    return Poll::Ready(Some(Ok(Frame::data(mem::take(data)))));
                }
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(*trailers))))
            }
            Self::Streaming { pieces, bytes_left } => match ready!(poll_stream(pieces, cx)) {
                Ok(Some(frame)) => {
                    if let Some(bytes_left) = bytes_left
                        && let Some(data) = frame.data_ref()
                    {
                        *bytes_left = bytes_left.saturating_sub(data.len() as u64);
                    }
                    Poll::Ready(Some(Ok(frame)))
                }
                Ok(None) => {
                    *self = Self::empty();
                    Poll::Ready(None)
                }
                Err(error) => {
                    *self = Self::broken(Bytes::new(), error);
                    self.poll_frame(cx)
                }
            },
            Self::Broken { data, has_paused, error } => {
                if !data.is_empty() {
                    return Poll::Ready(Some(Ok(Frame::data(mem::take(data)))));
                }
                // A server that gets the error at once sends neither the earlier data nor the response's head. So the
                // body returns `Pending` once, which lets the server flush them.
                if !*has_paused {
                    *has_paused = true;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Poll::Ready(error.take().map(Err))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Buffered { data, trailers: None } if data.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered { data, trailers: None } => SizeHint::with_exact(data.len() as u64),
            Self::Streaming { bytes_left: Some(bytes_left), .. } => SizeHint::with_exact(*bytes_left),
            // With an exact size, a server would treat a broken body as complete. An HTTP/1.1 server would also send
            // `Content-Length`, and then no trailers.
            Self::Buffered { .. } | Self::Streaming { .. } | Self::Broken { .. } => SizeHint::new(),
        }
    }
}

/// A message from the task that produces a streamed body.
pub(crate) struct Piece {
    /// The next frame, `None` if the body is complete, or the error that ends the body early.
    pub(crate) frame: Result<Option<Frame<Bytes>>, BoxError>,
    /// A permit that is released when this piece is read. The producer waits for that, which applies backpressure.
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

/// Polls for the next frame of a streamed body, which is `None` if the body is complete.
fn poll_stream(
    pieces: &mut UnboundedReceiver<Piece>,
    cx: &mut Context<'_>,
) -> Poll<Result<Option<Frame<Bytes>>, BoxError>> {
    // A producer announces the end of its body, so a closed channel must not pass for a complete body.
    let Some(piece) = ready!(pieces.poll_recv(cx)) else {
        return Poll::Ready(Err("the runtime that produced this response has ended".into()));
    };

    // Let the producer send its next piece.
    drop(piece.permit);
    Poll::Ready(piece.frame)
}

/// Removes the replay marker from a frame of trailers. A frame of data is returned unchanged.
pub(crate) fn without_replay_marker(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        remove_replay_marker(trailers);
    }
    frame
}
