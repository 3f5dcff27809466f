//! The rules of the engine, with a module for each subject.

pub(crate) mod harness;
