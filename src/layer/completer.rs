//! The function of `recover_from` as a piece of work. Its response is complete, and has the judge of a handler's.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Response, response};
use serde_core::de::DeserializeOwned;
use tower::BoxError;

use crate::{
    layer::{
        IdempotencyLayer,
        capture::{asked, stated_length},
        framing::unmark,
        grpc::{self, Trailers},
        recovery::not_final,
        rules::Rules,
    },
    observe,
    options::checked,
    response::{Encoder, StoredResponse},
    run::{Attempt, Ending, Recovery, Report, Run},
};

/// A call of the user's function. It returns the whole response and its trailers.
pub(super) type BufferedFuture = BoxFuture<'static, Result<(Response<Bytes>, Option<HeaderMap>), BoxError>>;

impl<S> IdempotencyLayer<S> {
    /// Does the work of `recover_from` for any framework.
    #[track_caller]
    pub(super) fn recover_from_decision<D: DeserializeOwned + Send>(
        self,
        decision: &str,
        function: impl FnOnce(Attempt, D) -> BufferedFuture + Clone + Send + Sync + 'static,
    ) -> Self {
        let name = checked::recover_from(decision).to_owned();
        self.add_recovery(move |rules| {
            let (function, rules) = (function.clone(), resumable(&rules));
            let own = Arc::clone(&rules);
            let encode = move |response: &mut Response<Bytes>| asked(&own, response);
            Recovery::from_decision("layer", &name, encode, move |run, decision| {
                judged(rules, run, function(run.attempt(), decision))
            })
        })
    }
}

/// Returns the rules for the function's run, which is resumable whatever the layer is.
fn resumable(rules: &Rules) -> Arc<Rules> {
    Arc::new(Rules { is_resumable: true, ..rules.clone() })
}

/// Awaits the response. Also returns why the work is not finished, if it is not.
fn judged(rules: Arc<Rules>, run: &Run, response: BufferedFuture) -> BoxFuture<'_, (Report, Option<BoxError>)> {
    Box::pin(async move {
        let ((head, data), trailers) = match response.await {
            Ok((response, trailers)) => (response.into_parts(), trailers),
            Err(error) => return (Report::interrupted(), Some(error)),
        };
        let status = grpc::status(&head, trailers.as_ref());
        observe::responded(status);
        let report = report(&rules, run, head, &data, trailers).await;
        let error = (!matches!(report.ending, Ending::Complete(_))).then(|| not_final(status));
        (report, error)
    })
}

/// Asks the questions that [`handle`](super::handling::handle) asks while it reads a response.
async fn report(rules: &Rules, run: &Run, mut head: response::Parts, data: &[u8], sent: Option<HeaderMap>) -> Report {
    unmark(&mut head.headers);
    let progress = run.progress().await;
    let unstored = rules.unstored_by_head(&mut head, progress);
    if let Some(report) = unstored.or_else(|| rules.unstored_by_code(&mut head, data, progress)) {
        return report;
    }
    if stated_length(&head).is_some_and(|length| length > data.len() as u64) {
        return Report::interrupted();
    }
    let trailers = Trailers::of_whole(&head.headers, data, sent.map(Box::new));
    if let Some(report) = rules.unstored_by_trailers(&head, trailers.as_deref(), run).await {
        return report;
    }
    let stored = if data.len() > run.engine().policy.response_limit {
        StoredResponse::not_replayable(head.status)
    } else {
        let keep = rules.is_replayed(&head.headers);
        let mut encoder = Encoder::new(head.status, &head.headers, &keep, data.len());
        encoder.push(data);
        encoder.finish(trailers.sent.as_deref(), &keep)
    };
    rules.report(run.engine(), &head, trailers.as_deref(), stored)
}
