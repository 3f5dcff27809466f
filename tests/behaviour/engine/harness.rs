//! The ways to drive the engine.

pub(crate) mod database;
pub(crate) mod handlers;
pub(crate) mod manual;
pub(crate) mod script;
