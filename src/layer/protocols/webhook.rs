//! The sync and async functions that verify the signature of a webhook.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{StatusCode, request::Parts};
use tower::BoxError;

use crate::{reject::Rejection, run::Function};

/// The rejection for a delivery whose signature could not be checked, and which may be genuine.
pub(crate) const UNCHECKED: Rejection = Rejection::Custom {
    status: StatusCode::SERVICE_UNAVAILABLE,
    detail: "The signature cannot be checked right now, so the delivery was not executed. Send it again later.",
};

#[derive(Debug, Clone)]
pub(crate) enum Verifier {
    Sync(Function<SyncCheck>),
    Async(Function<AsyncCheck>),
}

type SyncCheck = dyn Fn(&Parts, &Bytes) -> bool + Send + Sync;
type AsyncCheck = dyn Fn(Parts, Bytes) -> BoxFuture<'static, Result<bool, BoxError>> + Send + Sync;

impl Verifier {
    /// Returns whether the signature is valid.
    pub(crate) async fn check(&self, head: &Parts, body: &Bytes) -> Result<bool, BoxError> {
        match self {
            Self::Sync(verify) => Ok((verify.0)(head, body)),
            Self::Async(verify) => (verify.0)(head.clone(), body.clone()).await,
        }
    }
}
