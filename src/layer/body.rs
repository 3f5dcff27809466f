//! The body type for requests and responses: passed through, buffered, streamed, or broken.

use std::{
    fmt,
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
        Passed { #[pin] body: B, unmark: bool },
        Own { body: OwnBody },
    }
}

impl<B: HttpBody<Data = Bytes>> Body<B> {
    /// Passes a body through unchanged.
    pub(crate) fn passed(body: B) -> Self {
        Self { kind: Kind::Passed { body, unmark: false } }
    }

    pub(crate) fn own(body: OwnBody) -> Self {
        Self { kind: Kind::Own { body } }
    }

    /// `restore` gives the inner service's body its type.
    pub(crate) fn new<T>(content: Content<T>, restore: impl FnOnce(T) -> B) -> Self {
        match content {
            Content::Passed(body) => Self::passed(restore(body)),
            Content::Unmarked(body) => Self { kind: Kind::Passed { body: restore(body), unmark: true } },
            Content::Own(body) => Self::own(body),
        }
    }
}

impl<B: HttpBody<Data = Bytes, Error: Into<BoxError>>> HttpBody for Body<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.project().kind.project() {
            KindProjection::Passed { body, unmark } => match body.poll_frame(cx).map_err(Into::into) {
                Poll::Ready(Some(Ok(frame))) if *unmark => Poll::Ready(Some(Ok(without_marker(frame)))),
                poll => poll,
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

// Only the boxed error lacks these traits, and it is moved out whole.
impl<B: HttpBody + UnwindSafe> UnwindSafe for Body<B> {}
impl<B: HttpBody + RefUnwindSafe> RefUnwindSafe for Body<B> {}

/// Returns an empty body. tower-http layers that create responses, such as `CorsLayer` and `TimeoutLayer`, need this.
impl<B: HttpBody<Data = Bytes>> Default for Body<B> {
    fn default() -> Self {
        Self::own(OwnBody::buffered(Bytes::new(), None))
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

/// Any body that another task can read.
pub(crate) type BoxBody = Pin<Box<dyn HttpBody<Data = Bytes, Error = BoxError> + Send>>;

/// The body of a response as `guard` returns it. `B` stands for the body of the inner service.
pub(crate) enum Content<B> {
    Passed(B),
    /// The body of a first response, whose trailers must not have the marker of a replay.
    Unmarked(B),
    Own(OwnBody),
}

impl<B> From<Bytes> for Content<B> {
    fn from(data: Bytes) -> Self {
        Self::Own(OwnBody::buffered(data, None))
    }
}

/// A body whose data the layer has read or created.
pub(crate) enum OwnBody {
    Buffered { data: Bytes, trailers: Option<Box<HeaderMap>> },
    Streaming { pieces: UnboundedReceiver<Piece>, left: Option<u64> },
    Broken { start: Bytes, paused: bool, error: Option<BoxError> },
}

impl OwnBody {
    /// Contains all data and the trailers.
    pub(crate) fn buffered(data: Bytes, trailers: Option<Box<HeaderMap>>) -> Self {
        Self::Buffered { data, trailers }
    }

    /// Returns what another task sends, until that task reports the end. `left` is the length in bytes if it is known.
    pub(crate) fn streaming(left: Option<u64>) -> (Self, UnboundedSender<Piece>) {
        let (sender, pieces) = mpsc::unbounded_channel();
        (Self::Streaming { pieces, left }, sender)
    }

    /// Returns the data that was already buffered, and then the error that ended the body. It pauses in between,
    /// because a server that gets the error at once sends neither the earlier data nor the head.
    pub(crate) fn broken(start: Bytes, error: BoxError) -> Self {
        Self::Broken { start, paused: false, error: Some(error) }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self {
            Self::Buffered { data, .. } | Self::Broken { start: data, .. } if !data.is_empty() => {
                Poll::Ready(Some(Ok(Frame::data(std::mem::take(data)))))
            }
            Self::Buffered { trailers, .. } => {
                Poll::Ready(trailers.take().map(|trailers| Ok(Frame::trailers(*trailers))))
            }
            Self::Streaming { pieces, left } => {
                let frame = ready!(pieces.poll_recv(cx)).map(|Piece { frame, unread }| {
                    drop(unread);
                    frame
                });
                *self = match frame {
                    Some(Ok(Some(frame))) => {
                        let len = frame.data_ref().map_or(0, Bytes::len);
                        *left = left.map(|left| left.saturating_sub(len as u64));
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    Some(Ok(None)) => Self::buffered(Bytes::new(), None),
                    Some(Err(error)) => Self::broken(Bytes::new(), error),
                    None => Self::broken(Bytes::new(), "the runtime that produced this response has ended".into()),
                };
                self.poll_frame(cx)
            }
            Self::Broken { paused, .. } if !*paused => {
                *paused = true;
                cx.waker().wake_by_ref();
                Poll::Pending
            }
            Self::Broken { error, .. } => Poll::Ready(error.take().map(Err)),
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Buffered { data, trailers: None } if data.is_empty())
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered { data, trailers: None } => SizeHint::with_exact(data.len() as u64),
            Self::Streaming { left: Some(left), .. } => SizeHint::with_exact(*left),
            // With an exact size, a server would treat a broken body as complete. An HTTP/1.1 server would also send
            // `Content-Length`, and then no trailers.
            Self::Buffered { .. } | Self::Streaming { .. } | Self::Broken { .. } => SizeHint::new(),
        }
    }
}

/// A piece of a streamed body.
pub(crate) struct Piece {
    /// A frame, or `None` if the body is complete, or why it ends early.
    pub(crate) frame: Result<Option<Frame<Bytes>>, BoxError>,
    /// The producer learns that the client has accepted this piece when the permit is released, which gives
    /// backpressure.
    pub(crate) unread: Option<OwnedSemaphorePermit>,
}

/// Removes the marker of a replay from the trailers.
pub(crate) fn without_marker(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        remove_replay_marker(trailers);
    }
    frame
}
