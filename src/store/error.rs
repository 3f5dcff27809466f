//! The error that every store method returns.

use std::{error::Error as StdError, fmt, sync::Arc};

/// The error of a failed store call.
///
/// The error is of one of four kinds, which tells the caller how to react: [`unavailable`](Self::unavailable),
/// [`full`](Self::full), [`rejected`](Self::rejected) or [`damaged`](Self::damaged). The underlying cause is available
/// through [`source`](StdError::source).
///
/// ```
/// use std::io;
/// use tower_idempotency::store::StoreError;
///
/// /// Converts the I/O errors of a custom store that writes to a file.
/// fn failed(error: io::Error) -> StoreError {
///     match error.kind() {
///         io::ErrorKind::StorageFull => StoreError::full(),
///         io::ErrorKind::FileTooLarge => StoreError::rejected(error),
///         io::ErrorKind::InvalidData => StoreError::damaged(error),
///         _ => StoreError::unavailable(error),
///     }
/// }
/// assert!(failed(io::ErrorKind::TimedOut.into()).is_unavailable());
/// assert!(failed(io::ErrorKind::StorageFull.into()).is_full());
/// ```
#[derive(Debug, Clone)]
pub struct StoreError {
    kind: Kind,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    #[allow(dead_code, reason = "only databases need one")]
    retry: Retry,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Unavailable,
    Full,
    Rejected,
    Damaged,
}

/// How the batcher may retry a failed write before it reports the failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(dead_code, reason = "each store has some of them")]
pub(crate) enum Retry {
    /// No retry, because every call would fail in the same way.
    Never,
    /// A conflict such as a deadlock. Nothing was written, and the sender retries a few times.
    Conflict,
    /// One call in the batch caused the failure, so each call is resent on its own.
    SplitBatch,
    /// Another session has locked the record, and nothing was written. A batch is resent in groups until the call is
    /// alone. That call is then resent outside the batches, so that it delays no other call.
    RowLocked,
    /// The connection broke, or the call needs a different command. The call is resent once, with the next batch.
    Resend,
}

impl StoreError {
    /// Creates the error for a store that is unreachable, has timed out or has failed in another way.
    #[must_use]
    pub fn unavailable(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::new(Kind::Unavailable, cause.into())
    }

    /// Creates the error for a store that has no space for another record, and has written nothing.
    #[must_use]
    pub fn full() -> Self {
        Self { kind: Kind::Full, source: None, retry: Retry::Never }
    }

    /// Creates the error for a write that the store can never accept, such as a response that is too large.
    ///
    /// If the store rejects a response, the layer stores only the fact that the request was completed. If the store
    /// rejects a claim, the client is told not to retry. So never use this kind for a failure that is temporary or can
    /// be fixed.
    #[must_use]
    pub fn rejected(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::new(Kind::Rejected, cause.into())
    }

    /// Creates the error for a record that exists but cannot be read, because it is corrupt or has a newer format.
    ///
    /// The record's request must not run again.
    #[doc(alias = "corrupt")]
    #[must_use]
    pub fn damaged(cause: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        Self::new(Kind::Damaged, cause.into())
    }

    fn new(kind: Kind, cause: Box<dyn StdError + Send + Sync>) -> Self {
        Self { kind, source: Some(Arc::from(cause)), retry: Retry::Never }
    }

    #[cfg(any(feature = "mysql", feature = "postgres", feature = "redis", feature = "sqlite", shuttle))]
    pub(crate) fn with(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    #[cfg(any(feature = "mysql", feature = "postgres", feature = "redis", feature = "sqlite", shuttle))]
    pub(crate) fn retry(&self) -> Retry {
        self.retry
    }

    /// Makes a rejection retryable. After a transaction has failed, the same write may succeed in a new transaction.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn into_unavailable(self) -> Self {
        Self { kind: Kind::Unavailable, ..self }
    }

    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn into_rejected(self) -> Self {
        Self { kind: Kind::Rejected, ..self }
    }

    /// Returns the name of the kind.
    pub(crate) fn name(&self) -> &'static str {
        match self.kind {
            Kind::Unavailable => "unavailable",
            Kind::Full => "full",
            Kind::Rejected => "rejected",
            Kind::Damaged => "damaged",
        }
    }

    /// Returns whether the store was unreachable, timed out or failed in another way.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.kind == Kind::Unavailable
    }

    /// Returns whether the store had no space for another record.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.kind == Kind::Full
    }

    /// Returns whether the store can never accept the write.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.kind == Kind::Rejected
    }

    /// Returns whether the record exists but cannot be read.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.kind == Kind::Damaged
    }
}

/// Why an operator's command does not apply to a record. A `StoreError` with this cause displays this text.
#[derive(Debug)]
pub(crate) struct Unfit(pub(crate) String);

impl StoreError {
    /// Returns whether the call was never sent, because the crate has found a fault that an operator has to correct.
    pub(crate) fn is_unfit(&self) -> bool {
        self.source().is_some_and(<dyn StdError>::is::<Unfit>)
    }
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Unfit {}

/// A cause that this crate has found itself. Its text is logged, so it must not quote a key, a scope or a body.
#[derive(Debug)]
pub(crate) struct Diagnosed(String);

pub(crate) fn diagnosed(text: impl Into<String>) -> Diagnosed {
    Diagnosed(text.into())
}

impl fmt::Display for Diagnosed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Diagnosed {}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(unfit) = self.source().and_then(|cause| cause.downcast_ref::<Unfit>()) {
            return unfit.fmt(f);
        }
        f.write_str(match self.kind {
            Kind::Unavailable => "the idempotency store is unavailable",
            Kind::Full => "the idempotency store is full",
            Kind::Rejected => "the idempotency store rejected the write",
            Kind::Damaged => "the idempotency record cannot be read",
        })
    }
}

impl StdError for StoreError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}
