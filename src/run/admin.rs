//! An operator's queries and commands for a key.

pub(super) mod erase;
#[allow(missing_docs, reason = "it is not part of the API")]
pub mod listing;
pub(super) mod settle;
pub(super) mod status;
