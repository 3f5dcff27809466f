//! The public methods of `IdempotencyLayer`, by subject.
//!
//! Most of them are setters, which only record an option. `config::resolve` then combines the options with the preset,
//! the mode and the defaults. The methods in `operations` and `shutdown` call the engine instead.
//!
//! Rustdoc shows the methods in the order of these modules, and the blank lines keep rustfmt from sorting the modules.

// What most services need.
mod modes;

#[cfg(feature = "axum")]
mod axum;
mod keys;
mod times;

mod shutdown;

// For less common needs.
#[cfg(feature = "actix-web")]
mod actix;
mod requests;

mod presets;

mod operations;
mod runs;

// `outcome`, which ends `responses`, and `transactional` come last, because resumable handlers need neither.
mod responses;
mod transactional;
