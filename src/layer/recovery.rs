//! The options for half-done requests that nobody retries.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, StatusCode};
use tower::BoxError;

use crate::{
    layer::{IdempotencyLayer, capture::whole, finality::meaning, outcome::Outcome, rules::Rules},
    options::checked,
    response::StoredResponse,
    run::{Attempt, Function, Meaning, Recovery},
};

/// What happens to half-done requests that nobody retries.
impl<S> IdempotencyLayer<S> {
    /// Sets how long a half-done request waits for a retry, before it is [recovered](Self::recover) or a warning is
    /// logged. Default: 5 minutes from the end of its lease.
    ///
    /// The pause doubles with each recovery that fails, up to an hour, and has jitter in a backlog. Make it longer than
    /// a call of your gateway can take. If there is a function, the warning comes only after it has had its turn.
    ///
    /// # Panics
    ///
    /// Panics if the time is below 100 ms or above 24 h.
    #[must_use]
    #[track_caller]
    pub fn recover_after(self, pause: Duration) -> Self {
        self.set(|options| &mut options.run.recover_after, checked::recover_after(pause))
    }

    /// Turns off the search for half-done work, so this layer neither reports nor [recovers](Self::recover) it. Default:
    /// not set.
    ///
    /// On Redis the search reads every record, so if you have many instances, leave it to a few of them. Call
    /// [`recommended`](Self::recommended) and `recover` on the others all the same, because they keep and mark the
    /// records that a search needs. If no instance searches, only `idempotency list --half-done` shows such work.
    #[must_use]
    pub fn without_search(self) -> Self {
        self.change(|options| options.run.without_search = true)
    }

    /// Sets a function that finishes or undoes a half-done request if its client does not retry. Default: none. The
    /// [guide](crate::guide::recovery) has whole examples. If a recovery should do what the handler does, `recover_from`
    /// (axum) and `actix_recover_from` are shorter.
    ///
    /// A request is half done if it was interrupted after it had begun a [step](Attempt::step) or committed a
    /// [receipt](Attempt::commit_once). A background task finds it, [waits for a retry](Self::recover_after), and then
    /// takes its key over, whatever [`on_abandoned`](Self::on_abandoned) says. The task begins when the layer wraps
    /// a service or is first used. If you create the layer within a Tokio runtime and only keep it, the task begins
    /// within a minute.
    ///
    /// The function gets an [`Attempt`] with the same steps, the same keys for gateways and the same kind of
    /// transaction that a retry would get. The request itself is not stored, so save what the function needs in a step.
    /// The function is cloned for each call, so an `async move` closure can use a pool.
    ///
    /// * If the function returns `Ok`, the [transaction](Self::transactional) commits, and the response is stored for
    ///   later retries. It is kept for at least seven days.
    /// * If it returns `Err`, panics, or returns a response that asks for a retry, such as a 5xx, it is called again
    ///   later. The error is logged.
    ///
    /// The layer and its clones mark their records with `name`, and the function gets only records with that mark. Keep
    /// the name the same in all instances and versions of your service, and use a different name for each other kind of
    /// work in the store.
    ///
    /// ```
    /// # #[cfg(feature = "memory")] {
    /// use http::Response;
    /// use tower_idempotency::{IdempotencyLayer, MemoryStore};
    /// # async fn refund(_: &str, _: String) -> std::io::Result<()> { Ok(()) }
    ///
    /// let layer = IdempotencyLayer::new(MemoryStore::new()).resumable();
    /// let layer = layer.recover("payments", async |attempt| {
    ///     let charge: String =
    ///         attempt.step_result("charge").await?.ok_or("ask the gateway")?;
    ///     attempt.step("refund", |key| refund(&charge, key)).await?;
    ///     Ok(Response::builder().status(410).body("the payment was refunded".into())?)
    /// });
    /// # }
    /// ```
    ///
    /// The function has to call, read or [skip](Attempt::skip_step) the steps of the record, because it could otherwise
    /// repeat one under a new name. Once it has begun a new step, retries get 409 until it has stored a response, so they
    /// cannot book what it refunds. Only one instance at a time recovers a key. The function's future is dropped if its
    /// lease cannot be renewed, and after [`run_timeout`](Self::run_timeout) or else 30 minutes.
    ///
    /// # Panics
    ///
    /// Panics if the name is blank.
    #[must_use]
    #[track_caller]
    pub fn recover<F>(self, name: &str, function: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Response<Bytes>, BoxError>> + Send + 'static,
    {
        let name = checked::recover(name).to_owned();
        self.add_recovery(move |rules| {
            let function = function.clone();
            Recovery::new(&name, move |attempt| stored(Arc::clone(&rules), Box::pin(function.clone()(attempt))))
        })
    }

    pub(super) fn add_recovery(self, create: impl Fn(Arc<Rules>) -> Recovery + Send + Sync + 'static) -> Self {
        self.change(|options| options.recover.push(Function(Arc::new(move |rules| create(Arc::new(rules))))))
    }
}

pub(super) fn not_final(status: StatusCode) -> BoxError {
    format!("its response with the status {status} is not final").into()
}

/// Returns the record for the response of `recover`, or an error if that response asks for a retry.
fn stored(
    rules: Arc<Rules>,
    response: BoxFuture<'static, Result<Response<Bytes>, BoxError>>,
) -> BoxFuture<'static, Result<StoredResponse, BoxError>> {
    Box::pin(async move {
        let (head, body) = response.await?.into_parts();
        let is_done = head.extensions.get::<Outcome>().is_none_or(|outcome| *outcome == Outcome::Done);
        if !is_done || meaning(&head, None) == Meaning::Failure {
            return Err(not_final(head.status));
        }
        Ok(whole(&rules, &Response::from_parts(head, body)))
    })
}
