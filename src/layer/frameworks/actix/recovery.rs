//! Runs actix-web recovery functions, whose futures and responses are not `Send`.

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

/// Runs the function on a thread of its own, and returns its whole response.
pub(crate) fn run_locally(work: LocalWork) -> BufferedFuture {
    Box::pin(async move {
        let (mut sender, response) = oneshot::channel();
        let runtime = Handle::current();
        // The function's future ends with this one, so it does not continue after the recovery has lost its lease.
        spawn_blocking(move || {
            runtime.block_on(LocalSet::new().run_until(async {
                let work = async { buffer(work().await).await };
                let response = match select(pin!(sender.closed()), pin!(work)).await {
                    Either::Left(_) => return,
                    Either::Right((response, _)) => response,
                };
                let _ = sender.send(response);
            }));
        });
        Ok((response.await.map_err(|_| "the recovery function panicked")??, None))
    })
}

async fn buffer(response: Result<HttpResponse, Error>) -> Result<Response<Bytes>, BoxError> {
    let response = response.unwrap_or_else(HttpResponse::from_error);
    if let Some(error) = response.error().filter(|_| response.status().is_server_error()) {
        return Err(error.to_string().into());
    }
    let (head, body) = response.into_parts();
    Ok(from_actix(&head, to_bytes(body).await.map_err(|error| error.to_string())?))
}
