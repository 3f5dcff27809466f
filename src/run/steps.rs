//! Checkpoints in a request handler, from which a retry continues after a crash.
//!
//! A handler reads a price, charges a card and books the order. If the process dies after the charge, the retry must
//! not charge again. So the handler wraps each part in a method of `Attempt`, which saves that part's result in the
//! database row of the request (its *record*). The retry runs the handler again, and gets the saved results.
//!
//! | call | method | wraps | its result is saved |
//! | --- | --- | --- | --- |
//! | a [`decision`] | `decide` | a read or a choice | with the next step or commit |
//! | a [`step`] | `step`, `item` | a call to another service | before the step returns |
//! | a commit | `commit`, [`commit_once`] | a database transaction | in a row of that transaction, the *receipt* |
//!
//! Each call has three phases:
//!
//! 1. [`begin`] waits until the user's closure may start. If the call already has a result, the closure is skipped.
//! 2. [`work`] polls the closure, and notices which further calls and which transactions it uses.
//! 3. The module in the table saves the result.
//!
//! # Compile time
//!
//! A method that takes a closure is compiled again for every closure, in the user's crate. So it only awaits the user's
//! future and converts its result. The code before and after that is not generic. It returns boxed futures, because an
//! `async fn` is compiled in the crate that polls it. The user's future is never stored as a trait object, so a step is
//! `Send` if and only if its closure and that future are.

// The public methods of `Attempt`. Rustdoc shows them in the order of these modules, and the blank lines keep rustfmt
// from sorting the modules.
mod decision;
mod step;

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod commit;
mod commit_once;

mod accounting;

// What those methods share.
mod begin;
mod call;
mod checks;
mod enclosing;
mod json;
mod keys;
mod receipt;
mod saving;
mod transaction;
mod work;

pub use self::receipt::Receipt;
pub(super) use self::{
    enclosing::{CURRENT_RUN, RESUMABLE, enclosing_name_hash},
    keys::{stable_key, step_key},
};
