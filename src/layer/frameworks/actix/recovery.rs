//! Runs the function that the user has passed to `actix_recover_from`.
//!
//! Such a *recovery* function finishes a request in the background, after its handler was interrupted and no retry has
//! come. The layer's background task needs a future that is `Send`, but actix-web's futures and responses are not. So
//! the function runs on a blocking thread with a `LocalSet`, and only its buffered response comes back.
//! `layer::recovery::decision` then decides whether that response is stored.

use std::pin::pin;

use actix_web::{Error, HttpResponse, body::to_bytes};
use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use http::Response;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::{LocalSet, spawn_blocking},
};
use tower::BoxError;

use super::convert::from_actix;
use crate::layer::recovery::decision::BufferedFuture;

/// Creates the future of the user's function, on the thread that will poll it.
type LocalWork = Box<dyn FnOnce() -> LocalBoxFuture<'static, Result<HttpResponse, Error>> + Send>;

/// The whole response of the user's function, or the reason why it has none.
type BufferedResult = Result<Response<Bytes>, BoxError>;

/// Runs a recovery function on a thread of its own, and returns its whole response.
///
/// Dropping the returned future also cancels the function. That matters if the recovery has lost its reservation of the
/// request's key, because another process may then be doing the same work.
pub(crate) fn run_locally(work: LocalWork) -> BufferedFuture {
    Box::pin(async move {
        let (sender, receiver) = oneshot::channel();
        let runtime = Handle::current();
        spawn_blocking(move || {
            let local_set = LocalSet::new();
            runtime.block_on(local_set.run_until(run_unless_cancelled(work, sender)));
        });

        let Ok(result) = receiver.await else { return Err("the recovery function panicked".into()) };
        // The responses of actix-web have no trailers.
        Ok((result?, None))
    })
}

/// Runs a recovery function, and sends its result. Stops early if the receiver is dropped.
async fn run_unless_cancelled(work: LocalWork, mut sender: oneshot::Sender<BufferedResult>) {
    let result = match select(pin!(sender.closed()), pin!(run_and_buffer(work))).await {
        Either::Left(_cancelled) => return,
        Either::Right((result, _)) => result,
    };
    let _ = sender.send(result);
}

/// Runs a recovery function, and reads the whole body of its response.
async fn run_and_buffer(work: LocalWork) -> BufferedResult {
    let response = work().await.unwrap_or_else(HttpResponse::from_error);

    // An error with a 5xx fails the recovery, which logs the error's text. Any other error is an ordinary response.
    if response.status().is_server_error()
        && let Some(error) = response.error()
    {
        return Err(error.to_string().into());
    }

    let (head, body) = response.into_parts();
    let data = to_bytes(body).await.map_err(|error| error.to_string())?;
    Ok(from_actix(&head, data))
}
