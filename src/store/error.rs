//! The error that every store method returns.
//!
//! A [`StoreError`] answers three separate questions:
//!
//! * **What should the caller do?** Its [`Kind`] says so. For example, a request may be retried if the store is
//!   unavailable, but must not run again if its record is damaged.
//! * **Should the store itself try again first?** The database stores send many calls together as a *batch*, and one
//!   call can make the whole batch fail. They attach a [`Retry`] to the error, which says how to resend.
//! * **May the cause be logged?** A driver's message may quote an idempotency key or a response body. [`Unfit`] and
//!   [`Diagnosed`] are causes whose text this crate has written itself, so `observe/cause.rs` logs them in full.

use std::{error::Error as StdError, fmt, sync::Arc};

/// The error of a failed store call.
///
/// Its kind tells the caller how to react, and is [`unavailable`](Self::unavailable), [`full`](Self::full),
/// [`rejected`](Self::rejected) or [`damaged`](Self::damaged). [`source`](StdError::source) returns the cause.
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
    #[allow(dead_code, reason = "only the database stores resend calls")]
    retry: Retry,
}

/// The kind of a [`StoreError`]. The constructor with the same name describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Unavailable,
    Full,
    Rejected,
    Damaged,
}

/// How a database store may retry a failed call before it reports the failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(dead_code, reason = "each store uses only some of the variants")]
pub(crate) enum Retry {
    /// The call is not retried, because every call would fail in the same way.
    Never,
    /// The call has met a conflict such as a deadlock. Nothing was written, so the store itself tries a few more
    /// times.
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

    fn new(kind: Kind, cause: Box<dyn StdError + Send + Sync>) -> Self {
        Self { kind, source: Some(Arc::from(cause)), retry: Retry::Never }
    }

    /// Sets how the store may retry the call that has failed.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "redis", feature = "sqlite", shuttle))]
    pub(crate) fn with_retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    /// Returns how the store may retry the call that has failed.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "redis", feature = "sqlite", shuttle))]
    pub(crate) fn retry(&self) -> Retry {
        self.retry
    }

    /// Changes the kind to "unavailable", which tells the caller that a retry may succeed. This is for a write whose
    /// transaction has failed, because the same write may succeed in a new one.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn into_unavailable(self) -> Self {
        Self { kind: Kind::Unavailable, ..self }
    }

    /// Changes the kind to "rejected", for a write whose own values would make every retry fail too.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn into_rejected(self) -> Self {
        Self { kind: Kind::Rejected, ..self }
    }

    /// Returns the name of the error's kind, as log events and metrics show it.
    pub(crate) fn kind_name(&self) -> &'static str {
        match self.kind {
            Kind::Unavailable => "unavailable",
            Kind::Full => "full",
            Kind::Rejected => "rejected",
            Kind::Damaged => "damaged",
        }
    }

    /// Returns whether the cause is an [`Unfit`]. The call was then refused before it was sent, so it has written
    /// nothing.
    pub(crate) fn is_unfit(&self) -> bool {
        self.unfit_cause().is_some()
    }

    fn unfit_cause(&self) -> Option<&Unfit> {
        self.source()?.downcast_ref()
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(cause) = self.unfit_cause() {
            return cause.fmt(f);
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
        let source = self.source.as_deref()?;
        Some(source)
    }
}

/// The reason why a call was refused before it was sent, in words for the operator who has to correct that.
///
/// Examples are an operator's command that does not apply to its record, and a Redis server that is configured to evict
/// records. A [`StoreError`] with this cause displays the cause's text instead of its own.
#[derive(Debug)]
pub(crate) struct Unfit(pub(crate) String);

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Unfit {}

/// A cause that this crate has found itself, and not received from a driver.
#[derive(Debug)]
pub(crate) struct Diagnosed(String);

/// Creates a cause whose text is logged, so the text must not quote a key, a scope or a body.
pub(crate) fn diagnosed(text: impl Into<String>) -> Diagnosed {
    Diagnosed(text.into())
}

impl fmt::Display for Diagnosed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Diagnosed {}
