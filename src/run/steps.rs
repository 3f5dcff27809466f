//! Steps: the parts of a run that never run again once they have finished.

mod attempt;
mod call;
mod error;
mod journal;
mod receipt;
mod saving;

pub(super) use self::journal::Journal;
pub use self::{error::StepError, receipt::Receipt};
