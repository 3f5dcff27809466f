//! Reads the status of a key without changing it.

use http::StatusCode;

use crate::{
    response::StoredResponse,
    run::state::coordinator::Coordinator,
    store::{RecordId, State, StoreError},
};

/// What became of a key, as [`IdempotencyLayer::status`](crate::IdempotencyLayer::status) and
/// [`Once::status`](crate::Once::status) report it.
///
/// The [glossary](crate#glossary) maps these names to the states of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub enum KeyStatus<T> {
    /// There is no record: the key has not arrived, was freed or has expired. A request may still be on its way, so
    /// send it again **with the same key**.
    Unknown,
    /// The record is in flight, which means that a run holds its lease. After a crash, you get this status until the
    /// lease ends.
    Running,
    /// The record is abandoned, because its last run was interrupted. That run may have taken effect. Nothing continues
    /// until the key is retried, recovered or settled.
    Interrupted,
    /// The work has ended with this response or result. A response can be an error.
    Completed(T),
    /// The work has ended, but its response or result was not stored.
    NotReplayable {
        /// The status of the response, or 200 for a result.
        status: StatusCode,
    },
}

impl Coordinator {
    pub(crate) async fn status<T>(
        &self,
        id: &RecordId,
        decode: impl FnOnce(StoredResponse) -> Result<T, StoreError>,
    ) -> Result<KeyStatus<T>, StoreError> {
        let Some(record) = self.current_record(id).await? else {
            return Ok(KeyStatus::Unknown);
        };
        Ok(match record.state {
            State::InFlight { .. } => KeyStatus::Running,
            State::Abandoned { .. } => KeyStatus::Interrupted,
            State::Completed(stored) if stored.is_sealed() => {
                return Err(StoreError::damaged("the response is sealed, and the wrapper that opens it is missing"));
            }
            State::Completed(stored) if stored.is_replayable() => KeyStatus::Completed(decode(stored)?),
            State::Completed(stored) => KeyStatus::NotReplayable { status: stored.status() },
        })
    }
}
