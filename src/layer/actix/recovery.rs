//! The recovery of half-done requests with a function whose future and response are not `Send`.

use std::pin::pin;

use actix_web::{Error, HttpResponse, body::to_bytes};
use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, select};
use http::Response;
use serde_core::de::DeserializeOwned;
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::{LocalSet, spawn_blocking},
};
use tower::BoxError;

use super::convert::from_actix;
use crate::{
    layer::{IdempotencyLayer, completer::BufferedFuture},
    run::Attempt,
};

/// The recovery in [actix-web](crate::guide::actix).
impl<S> IdempotencyLayer<S> {
    /// Finishes a half-done request from the value of its [decision](Attempt::decide) with this name, if its client does
    /// not retry. Pass the function that your handler calls after `decide`. Its future need not be `Send`.
    ///
    /// The function follows the rules of a retry. Its response is judged as that of the handler, and is stored for late
    /// retries if it is final. Otherwise the function is called again later. It repeats an unfinished step only if
    /// [`on_abandoned`](Self::on_abandoned) allows that. The [guide](crate::guide::recovery) has the rules for the name,
    /// and says when it runs.
    ///
    /// There is no request, so no middleware and no extractor runs for it. Take a lock or set a task-local within the
    /// function, and put what it needs for that, such as the tenant, into the decision.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn actix_recover_from<D, E, F>(
        self,
        decision: &str,
        function: impl FnOnce(Attempt, D) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        D: DeserializeOwned + Send + 'static,
        E: Into<Error>,
        F: Future<Output = Result<HttpResponse, E>>,
    {
        self.recover_from_decision(decision, move |attempt, decision| {
            run_locally(Box::new(move || {
                Box::pin(async move { function(attempt, decision).await.map_err(Into::into) })
            }))
        })
    }
}

/// Creates the future of the user's function, on the thread that will poll it.
type LocalWork = Box<dyn FnOnce() -> LocalBoxFuture<'static, Result<HttpResponse, Error>> + Send>;

/// Runs the function on a thread of its own, and returns its whole response.
fn run_locally(work: LocalWork) -> BufferedFuture {
    Box::pin(async move {
        let ((mut sender, response), runtime) = (oneshot::channel(), Handle::current());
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
        Ok((response.await.map_err(|_| "it has panicked")??, None))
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
