//! How a handler asks for its run to end.
//!
//! When a handler returns, `layer::response::classify` or `once::job` sums its response up in a [`WorkReport`]. That
//! says which [`FinalWrite`] should end the key's record in the store, and what a client would conclude from the
//! response. For example, a 201 asks to be stored, and a 503 before any side effect asks for the key to be released.
//!
//! The report is only a request. [`choose_conclusion`](super::choose_conclusion) checks it against what the handler has
//! really done.

use crate::response::StoredResponse;

/// How a front end asks for a run to end, based on the work's response.
#[derive(Debug)]
pub(crate) struct WorkReport {
    /// The write that the handler asks for. The engine may choose another one.
    pub(crate) final_write: FinalWrite,
    pub(crate) response_kind: ResponseKind,
    /// Whether the database transaction that the engine has opened for the handler should commit.
    pub(crate) commits_transaction: bool,
    /// Whether the response's body is still being produced.
    ///
    /// If a transaction commits now, that also completes the record. Otherwise the run continues, and a second report
    /// follows at the end of the stream.
    pub(crate) is_streaming: bool,
}

/// The write that ends a run.
#[derive(Debug, Clone)]
pub(crate) enum FinalWrite {
    /// Stores the response, which all retries then get.
    Complete(StoredResponse),
    /// Deletes the record because nothing has happened, so a retry runs as attempt 1.
    Release,
    /// Keeps the record without a response, because this attempt or an earlier one may have had a side effect.
    Abandon,
}

/// What a client concludes from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseKind {
    /// The work is done.
    Success,
    /// The work has failed for good, and has said so itself, as a handler does with `Outcome::Done`.
    ///
    /// This kind also covers any response of the user's code that decides about an interrupted run, even a success.
    /// That code is a `recover` function or an `OnAbandoned::ask` callback.
    ExplicitError,
    /// The work has failed for good, judging by the status alone.
    NonRetryableError,
    /// The work has failed, and the client should retry with the same key.
    RetryableError,
    /// There is no response, because the work has panicked, timed out or broken off.
    NoResponse,
}

impl WorkReport {
    /// Creates the report for a response that is not streaming. Only a stored success commits the transaction.
    pub(crate) fn new(final_write: FinalWrite, response_kind: ResponseKind) -> Self {
        let commits_transaction = response_kind == ResponseKind::Success && final_write.stores_response();
        Self { final_write, response_kind, commits_transaction, is_streaming: false }
    }

    /// Creates the report for work that has no response, and may have had side effects.
    pub(crate) fn interrupted() -> Self {
        Self::new(FinalWrite::Abandon, ResponseKind::NoResponse)
    }

    /// Creates the report for work that has done nothing, and whose client should retry.
    pub(crate) fn nothing_done() -> Self {
        Self::new(FinalWrite::Release, ResponseKind::RetryableError)
    }

    /// Returns whether the work asks to close its key with a response that the client will rely on.
    pub(in crate::run) fn is_conclusive(&self) -> bool {
        self.response_kind.looks_final() && !matches!(self.final_write, FinalWrite::Abandon)
    }

    /// Returns whether the work asks to store a response with an error status.
    pub(in crate::run) fn stores_error(&self) -> bool {
        matches!(&self.final_write, FinalWrite::Complete(response) if response.status().as_u16() >= 400)
    }
}

impl FinalWrite {
    pub(crate) fn stores_response(&self) -> bool {
        matches!(self, Self::Complete(_))
    }

    /// Drops the headers and the body of the response to store. The record still prevents a second run, but retries get
    /// the rejection `not-replayable`.
    pub(in crate::run) fn keep_status_only(&mut self) {
        if let Self::Complete(response) = self {
            *response = StoredResponse::not_replayable(response.status());
        }
    }
}

impl ResponseKind {
    /// Returns whether the client will stop retrying after this response.
    pub(in crate::run) fn looks_final(self) -> bool {
        match self {
            Self::Success | Self::ExplicitError | Self::NonRetryableError => true,
            Self::RetryableError | Self::NoResponse => false,
        }
    }

    /// Returns whether the handler clearly meant this response to be the result of its work. Any other error may have
    /// been propagated with `?` from the middle of the work.
    pub(crate) fn is_deliberate(self) -> bool {
        matches!(self, Self::Success | Self::ExplicitError)
    }
}
