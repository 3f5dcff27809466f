//! The details of the protocols that have a preset: forms, gRPC and webhooks.

pub(crate) mod form;
pub(crate) mod grpc;
pub(crate) mod webhook;
