//! The configuration of a layer.
//!
//! The layer's setters only record `options`, which may include a `preset`. After each change, `resolve` turns the
//! options into the `rules` that requests follow, and `shared` holds both together with the engine. `warnings` logs the
//! configuration mistakes that requests reveal, with the help of the tables in `sampling` and `recent`.

pub(crate) mod options;
pub(crate) mod preset;
mod recent;
pub(crate) mod resolve;
pub(crate) mod rules;
mod sampling;
pub(crate) mod shared;
mod warnings;
