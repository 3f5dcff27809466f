//! The details of the protocols that have a preset: HTML forms, gRPC and webhooks.
//!
//! These modules read and write the messages of their protocol, for `guard` and `response`. The options and rules of
//! each preset are in `config::preset`.

pub(crate) mod form;
pub(crate) mod grpc;
pub(crate) mod webhook;
