//! The configuration of a layer. Setters record `Options`, `resolve` turns them into `Rules`, and `Shared` holds both.

pub(crate) mod options;
pub(crate) mod preset;
mod recent;
pub(crate) mod resolve;
pub(crate) mod rules;
mod sampling;
pub(crate) mod shared;
mod warnings;
