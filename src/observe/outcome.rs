//! The ways in which a [guarded request](../../ARCHITECTURE.md#glossary) can end.
//!
//! The front ends and the engine set the outcome as a request proceeds. Its name becomes a label of the request
//! counter and a field of the request's span, and some outcomes are also logged as a warning.

use super::{EndedRun, Event};

/// The outcome of a guarded request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(
    not(any(feature = "metrics", feature = "tracing")),
    expect(dead_code, reason = "only metrics and spans track every outcome")
)]
pub(crate) enum Outcome {
    /// Nothing ran and no response was sent, because the client disconnected or a user's function panicked.
    Cancelled,
    /// The runtime shut down while the handler was running.
    Interrupted,
    /// The handler ran, and its response is stored.
    Completed,
    /// The handler ran, and every retry gets its 5xx or 408, although the cause may have passed.
    ///
    /// This outcome also replaces `Pending`, because the outage that has caused the error often delays its write.
    ServerErrorStored,
    /// The handler ran, but its response or the release of its key could not be saved yet.
    Pending,
    /// The response is being streamed, and the run ends when the stream does.
    Streaming,
    /// The handler did nothing, and the key is released.
    Released,
    /// The run was interrupted, for example by an error or a panic, and its record is abandoned.
    Abandoned,
    /// The handler ran, but another run had taken over the key.
    Superseded,
    /// The handler ran without a record, because the store was down and the layer fails open.
    Unprotected,
    /// An outer layer guards the request.
    Nested,
    /// The key source found no key, so the request passed through.
    Keyless,
    /// The stored response was sent.
    Replayed,
    /// The request was rejected. The text is the name of the rejection.
    Refused(&'static str),
}

impl Outcome {
    /// Every outcome except `Refused`. The request counter ignores an outcome that is missing here.
    #[cfg(feature = "metrics")]
    pub(super) const ALL_BUT_REJECTIONS: [Self; 13] = [
        Self::Completed,
        Self::Replayed,
        Self::Cancelled,
        Self::Interrupted,
        Self::Pending,
        Self::Streaming,
        Self::Released,
        Self::Abandoned,
        Self::Superseded,
        Self::Unprotected,
        Self::Nested,
        Self::Keyless,
        Self::ServerErrorStored,
    ];

    /// Returns the name that metrics, spans and log events show. For a rejection, that is the name of its problem type.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::Interrupted => "interrupted",
            Self::Completed => "completed",
            Self::ServerErrorStored => "server-error-stored",
            Self::Pending => "pending",
            Self::Streaming => "streaming",
            Self::Released => "released",
            Self::Abandoned => "abandoned",
            Self::Superseded => "superseded",
            Self::Unprotected => "unprotected",
            Self::Nested => "nested",
            Self::Keyless => "keyless",
            Self::Replayed => "replayed",
            Self::Refused(rejection) => rejection,
        }
    }

    /// Returns the constructor of the event that warns of this outcome, or `None` if the outcome is routine.
    pub(super) fn warning<'a>(self) -> Option<fn(EndedRun<'a>) -> Event<'a>> {
        match self {
            Self::Abandoned => Some(Event::RunAbandoned),
            Self::Interrupted => Some(Event::RunStoppedByShutdown),
            Self::Pending => Some(Event::WritePending),
            Self::Superseded => Some(Event::RunSuperseded),
            Self::Unprotected => Some(Event::RunUnprotected),
            _ => None,
        }
    }
}
