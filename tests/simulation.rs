//! The target `simulation`. Plain `cargo test` builds it without the part that runs on real databases.

#[path = "simulation/main.rs"]
mod simulation;

#[cfg(feature = "full")]
mod support;
