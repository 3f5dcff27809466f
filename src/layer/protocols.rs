//! The details of the protocols that have a preset: HTML forms, gRPC and webhooks.
//!
//! These modules know only their protocol's messages. `config::preset` decides which of them a layer uses.

pub(crate) mod form;
pub(crate) mod grpc;
pub(crate) mod webhook;
