//! The queries and commands with which an operator inspects or repairs an idempotency key.
//!
//! Suppose that a process has died during a payment, and nothing can tell whether the card was charged. The key's
//! record is then *abandoned*: it has neither a response nor a live owner. An operator checks with the payment gateway,
//! and tells the store what has happened.
//!
//! * [`status`] only reads a record.
//! * [`settle`] resolves an abandoned record: it stores a response, lets the request resume, or removes the record.
//! * [`erase`] changes or removes a record that has a response.
//! * [`listing`] interprets records for the CLI, which cannot see this crate's private types.
//!
//! The methods of `IdempotencyLayer` and `Once` forward to these modules, and the CLI calls those methods.

mod checks;
pub(super) mod erase;
pub mod listing;
pub(super) mod settle;
pub(super) mod status;
