//! Adapts the application's recovery functions to the engine, and classifies their responses.

#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(super) mod decision;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use tower::BoxError;

use crate::{
    layer::{
        config::{options::RecoverBy, rules::Rules},
        outcome::Outcome,
        response::{capture::encode_whole, classify::response_kind},
    },
    options::checked,
    response::StoredResponse,
    run::{Attempt, Function, Recovery, ResponseKind},
};

/// Creates the recovery of `recover`.
#[track_caller]
pub(super) fn from_function<F>(
    name: &str,
    function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
) -> Function<RecoverBy>
where
    F: Future<Output = Result<Response<Bytes>, BoxError>> + Send + 'static,
{
    let name = checked::recover(name).to_owned();
    Function(Arc::new(move |rules| {
        let function = function.clone();
        let rules = Arc::new(rules);
        Recovery::new(&name, move |attempt| stored(Arc::clone(&rules), Box::pin(function.clone()(attempt))))
    }))
}

/// Encodes the response of a `recover` function for the store. Fails if the response is retryable.
fn stored(
    rules: Arc<Rules>,
    response: BoxFuture<'static, Result<Response<Bytes>, BoxError>>,
) -> BoxFuture<'static, Result<StoredResponse, BoxError>> {
    Box::pin(async move {
        let (head, body) = response.await?.into_parts();
        let is_done = head.extensions.get::<Outcome>().is_none_or(|outcome| *outcome == Outcome::Done);
        if !is_done || response_kind(&head, None) == ResponseKind::RetryableError {
            return Err(not_final(head.status));
        }
        Ok(encode_whole(&rules, &Response::from_parts(head, body)))
    })
}

fn not_final(status: StatusCode) -> BoxError {
    format!("its response with the status {status} was not stored").into()
}
