//! The configuration of a layer.
//!
//! ```text
//! setters --> options --resolve--> rules
//! ```
//!
//! The layer's setters only record `options`, which may include a `preset`: a ready-made configuration for a protocol
//! such as webhooks. After each change, `resolve` applies the defaults, which gives the `rules` that requests follow.
//! `shared` holds both for all clones of the layer. `warnings` logs the configuration mistakes that requests reveal,
//! with the help of the tables in `sampling` and `recent`.

pub(crate) mod options;
pub(crate) mod preset;
mod recent;
pub(crate) mod resolve;
pub(crate) mod rules;
mod sampling;
pub(crate) mod shared;
mod warnings;
