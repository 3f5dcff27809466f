//! The engine's settings, and the decisions that it makes without calling a store.
//!
//! The two central decisions are these:
//!
//! * [`admission`]: a request has looked its idempotency key up. May it run the handler, does it get a stored response,
//!   or is it rejected?
//! * [`final_write`]: the handler has returned. Is its response stored for the retries, and may the client see it?
//!
//! Both depend on the user's settings, which are in [`policy`]. [`mode`] says what the engine may assume about the
//! user's code. The other modules hold small values that the whole engine shares.

pub(super) mod admission;
pub(super) mod attempt_number;
pub(crate) mod clock;
pub(super) mod final_write;
pub(super) mod mode;
pub(super) mod policy;
pub(super) mod result;
pub(super) mod step_error;
