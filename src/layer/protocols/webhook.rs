//! Calls the user's function that verifies the signature of a webhook.
//!
//! The layer remembers each event's ID, so that a redelivery does not run the handler again. A forged request with a
//! guessed ID could abuse that to suppress the real event, or to read its stored response. So the signature is verified
//! after the body has been read, and before the store is accessed.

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

/// The `verify` function that was passed to `webhook` or `webhook_async`.
#[derive(Debug, Clone)]
pub(crate) enum Verifier {
    Sync(Function<SyncCheck>),
    Async(Function<AsyncCheck>),
}

type SyncCheck = dyn Fn(&Parts, &Bytes) -> bool + Send + Sync;
type AsyncCheck = dyn Fn(Parts, Bytes) -> BoxFuture<'static, Result<bool, BoxError>> + Send + Sync;

impl Verifier {
    /// Returns whether the signature of a delivery is valid. Fails if an async function cannot check it right now.
    pub(crate) async fn check(&self, head: &Parts, body: &Bytes) -> Result<bool, BoxError> {
        match self {
            Self::Sync(verify) => Ok((verify.0)(head, body)),
            Self::Async(verify) => (verify.0)(head.clone(), body.clone()).await,
        }
    }
}
