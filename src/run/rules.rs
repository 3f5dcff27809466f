//! The values and pure rules of the engine. Nothing here calls a store.
//!
//! The two central decisions are [`admission`], which says what a request may do after its claim, and [`final_write`],
//! which says how its run ends. The settings behind them are the layer's [`policy`] and the run's [`mode`].

pub(super) mod admission;
pub(super) mod attempt_number;
pub(crate) mod clock;
pub(super) mod final_write;
pub(super) mod mode;
pub(super) mod policy;
pub(super) mod result;
pub(super) mod step_error;
