//! An operator's queries and commands for a key.
//!
//! The methods of `IdempotencyLayer` and `Once` forward to these modules, and the CLI calls those methods. [`status`]
//! only reads a record. [`settle`] resolves an [abandoned](../../ARCHITECTURE.md#glossary) record, and [`erase`]
//! changes a completed one. [`listing`] interprets records for the CLI, which cannot see the engine's private types.

mod checks;
pub(super) mod erase;
pub mod listing;
pub(super) mod settle;
pub(super) mod status;
