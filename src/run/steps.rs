//! [Steps, commits and decisions](../../ARCHITECTURE.md#glossary): the checkpoints from which a later attempt resumes.
//!
//! The user's work calls them as methods of `Attempt`. Each such *call* has three phases:
//!
//! 1. [`begin`] asks the journal whether the call may start, and records its intent. If an earlier attempt has finished
//!    the call, the saved result is returned instead.
//! 2. [`work`] polls the user's closure, and notices which calls and transactions the closure uses.
//! 3. The result is saved: in the step list by [`step`], in a receipt by `commit` and [`commit_once`], and together
//!    with the next write by [`decision`].
//!
//! Each method that takes a closure is compiled again for every closure, in the user's crate. Such a method therefore
//! only awaits the user's future and converts its result. The code before and after that is non-generic, and returns a
//! boxed future, because an `async fn` is compiled in the crate that polls it. The user's future is never a trait
//! object while it is suspended, so a step is `Send` if and only if its work is.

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
mod keys;
mod receipt;
mod transaction;
mod work;

pub use self::receipt::Receipt;
pub(super) use self::{
    enclosing::{CURRENT_RUN, RESUMABLE, enclosing_name_hash},
    keys::{stable_key, step_key},
};
