//! Steps, commits and decisions: the checkpoints from which a later attempt resumes.
//!
//! Each method that takes a closure is compiled again for every closure, in the user's crate. Such a method therefore
//! only awaits the user's future and converts its result. The code before and after that is non-generic, and returns a
//! boxed future, because an `async fn` is compiled in the crate that polls it. The user's future is never a trait
//! object while it is suspended, so a step is `Send` if and only if its work is.

// Rustdoc shows the methods of `Attempt` in the order of these modules. The blank lines keep rustfmt from sorting them.
mod decision;
mod step;

#[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
mod commit;
mod commit_once;

mod accounting;

mod begin;
mod call;
mod checks;
mod enclosing;
mod keys;
mod receipt;
mod transaction;
mod work;

pub(super) use self::enclosing::{RESUMABLE, TRACKED, enclosing_step};
pub use self::receipt::Receipt;
pub(super) use keys::{stable_key, step_key};
