//! Steps: the parts of a run that never run again once they have finished.

mod attempt;
mod call;
mod receipt;

pub use self::receipt::Receipt;
