//! The values and pure rules of the engine. Nothing here calls a store.

pub(super) mod admission;
pub(super) mod attempt_number;
pub(crate) mod clock;
pub(super) mod final_write;
pub(super) mod mode;
pub(super) mod policy;
pub(super) mod result;
pub(super) mod step_error;
