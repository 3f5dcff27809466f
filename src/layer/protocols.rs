//! The details of the protocols for which the layer has a ready-made configuration: HTML forms, gRPC and webhooks.
//!
//! These modules read and write the messages of their protocol. The options that each protocol needs are in
//! `config::preset`.

pub(crate) mod form;
pub(crate) mod grpc;
pub(crate) mod webhook;
