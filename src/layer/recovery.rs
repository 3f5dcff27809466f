//! Connects the user's `recover` function to the engine.
//!
//! A handler may charge a card, and its process may die before it books the order. If the client never retries, a
//! *recovery* function finishes or undoes that work in the background. Its response is stored, in case a retry does
//! come.
//!
//! The engine, which calls the function, knows nothing about HTTP. It needs the response already checked and encoded
//! for the store. That depends on the layer's [`Rules`], which a later setter may still change. So this module returns
//! a function that creates the [`Recovery`] from the final rules. `decision` does the same for `recover_from`.

#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(super) mod decision;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use tower::BoxError;

use crate::{
    layer::{
        config::{options::CreateRecovery, rules::Rules},
        outcome::{Outcome, explicit_outcome},
        response::{capture::encode_whole, classify::response_kind},
    },
    options::checked,
    response::StoredResponse,
    run::{Attempt, Function, Recovery, ResponseKind},
};

/// Wraps the function that the user has passed to `recover`.
#[track_caller]
pub(super) fn from_function<F>(
    name: &str,
    function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
) -> Function<CreateRecovery>
where
    F: Future<Output = Result<Response<Bytes>, BoxError>> + Send + 'static,
{
    let name = checked::recover(name).to_owned();
    Function(Arc::new(move |rules| {
        let function = function.clone();
        let rules = Arc::new(rules);
        Recovery::new(&name, move |attempt| {
            let response = function.clone()(attempt);
            encode_if_final(Arc::clone(&rules), Box::pin(response))
        })
    }))
}

/// Awaits the response of a `recover` function, and encodes it for the store.
///
/// A stored response is final. So this fails for one that asks for a retry, such as a 503, or that has an `Outcome`
/// which forbids storing it. The work then stays unfinished.
// The future is boxed, so that applications do not compile it again for each function.
fn encode_if_final(
    rules: Arc<Rules>,
    response: BoxFuture<'static, Result<Response<Bytes>, BoxError>>,
) -> BoxFuture<'static, Result<StoredResponse, BoxError>> {
    Box::pin(async move {
        let (head, body) = response.await?.into_parts();
        let may_be_stored = explicit_outcome(&head).is_none_or(|outcome| outcome == Outcome::Done);
        if !may_be_stored || response_kind(&head, None) == ResponseKind::RetryableError {
            return Err(not_stored_error(head.status));
        }
        Ok(encode_whole(&rules, &Response::from_parts(head, body)))
    })
}

/// Returns the error that is logged for a recovery whose response does not finish the work.
fn not_stored_error(status: StatusCode) -> BoxError {
    format!("its response with the status {status} was not stored").into()
}
