//! Steps: the parts of a run that never run again once they have finished.

mod attempt;
mod call;
mod error;
mod journal;
mod receipt;
mod saving;
mod state;

pub use self::{error::StepError, receipt::Receipt};
pub(super) use self::{journal::Journal, state::Role};
