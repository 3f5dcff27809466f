//! A request as a piece of work: calls the handler, reads its response, and reports to the engine what that means.

use std::mem;

use bytes::Bytes;
use http::{HeaderMap, Request, Response, request, response};
use http_body::Body as HttpBody;
use tower::{BoxError, Service};

use crate::{
    layer::{
        body::Body,
        capture::{Captured, Flow, capture, whole},
        framing::{frame, unmark},
        shared::Shared,
    },
    response::StoredResponse,
    run::{Attempt, Progress, Recognize, Report, Run, Work},
    store::Token,
};

/// One request on its way through the inner service.
pub(super) struct Handling<'a, S: Service<Request<Body<B>>>, B: HttpBody, R: HttpBody> {
    pub(super) shared: &'a Shared,
    pub(super) inner: S,
    pub(super) is_head: bool,
    pub(super) stage: HandlerStage<R, S::Error>,
}

pub(super) enum HandlerStage<R: HttpBody, E> {
    /// The head, the body and the trailers of the request.
    Waiting(Box<request::Parts>, Bytes, Option<Box<HeaderMap>>),
    Running,
    Responded(response::Parts, Produced<R>, Progress),
    Failed(E),
}

/// The body of the handler's response.
pub(super) enum Produced<R: HttpBody> {
    Body(Body<R>),
    /// It is sent while it is produced.
    Flowing(Box<Flow<R>>),
    Dropped,
}

impl<S, B, R> Handling<'_, S, B, R>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
    B: HttpBody<Data = Bytes>,
    R: HttpBody<Data = Bytes>,
{
    fn call(&mut self, attempt: Option<Attempt>) -> S::Future {
        let HandlerStage::Waiting(mut head, data, trailers) = mem::replace(&mut self.stage, HandlerStage::Running)
        else {
            unreachable!("the engine runs the work at most once")
        };
        if let Some(attempt) = attempt {
            head.extensions.extend(attempt.transaction.clone());
            head.extensions.insert(attempt);
        }
        self.inner.call(Request::from_parts(*head, Body::buffered(data, trailers)))
    }
}

impl<S, B, R> Work for Handling<'_, S, B, R>
where
    S: Service<Request<Body<B>>, Response = Response<R>>,
    B: HttpBody<Data = Bytes>,
    R: HttpBody<Data = Bytes, Error: Into<BoxError>>,
{
    fn identity(&self) -> (Option<Token>, impl Recognize) {
        let (shared, HandlerStage::Waiting(head, data, _)) = (self.shared, &self.stage) else {
            unreachable!("the claim comes before the work")
        };
        let outer = head.extensions.get::<Attempt>().and_then(|outer| outer.run.as_ref()).map(|run| run.token());
        (outer, move |stored, own| {
            let credentials = shared.rules.credentials(head);
            let recognized = shared.rules.fingerprint.recognize(head, credentials.as_ref(), data, stored, own);
            if recognized.is_none() {
                shared.warnings.of_mismatch(&shared.rules);
            }
            recognized
        })
    }

    fn encode(&self, response: &mut Response<Bytes>) -> StoredResponse {
        unmark(response.headers_mut());
        whole(&self.shared.rules, response)
    }

    async fn run_unguarded(&mut self, attempt: Option<Attempt>) {
        self.stage = match self.call(attempt).await.map(Response::into_parts) {
            Ok((mut head, body)) => {
                unmark(&mut head.headers);
                HandlerStage::Responded(head, Produced::Body(Body::unmarked(body)), Progress::default())
            }
            Err(error) => HandlerStage::Failed(error),
        };
    }

    async fn run(&mut self, run: &Run) -> Report {
        let body = match self.call(Some(run.attempt())).await.map(Response::into_parts) {
            Ok((head, body)) => {
                self.stage = HandlerStage::Responded(head, Produced::Dropped, Progress::default());
                body
            }
            Err(error) => {
                self.stage = HandlerStage::Failed(error);
                return Report::interrupted();
            }
        };
        let (shared, HandlerStage::Responded(head, produced, progress)) = (self.shared, &mut self.stage) else {
            unreachable!("it was just set")
        };
        unmark(&mut head.headers);
        if shared.rules.depends_on_progress(head) {
            *progress = Box::pin(run.progress()).await;
        }
        if let Some(ending) = shared.rules.outcome_of(head, *progress).unstored() {
            *produced = Produced::Body(Body::unmarked(body));
            return shared.rules.unstored(ending, head, None);
        }
        let by_trailers = 'undecided: {
            let report;
            (report, *produced) = match capture(shared, head, body, self.is_head, run.has_open_transaction()).await {
                // It is boxed, and awaited after the match, to keep the future of other requests small. See `guard`.
                Captured::Whole(stored, data, trailers) if shared.rules.depends_on_trailers(trailers.as_deref()) => {
                    let is_head = self.is_head;
                    break 'undecided Box::pin(async move {
                        let unstored = shared.rules.unstored_by_trailers(head, trailers.as_deref(), run).await;
                        let report = unstored
                            .unwrap_or_else(|| shared.rules.report(&shared.engine, head, trailers.as_deref(), stored));
                        *produced = Produced::Body(Body::buffered(frame(head, data, is_head), trailers));
                        report
                    });
                }
                Captured::Whole(stored, data, trailers) => {
                    let report = shared.rules.report(&shared.engine, head, trailers.as_deref(), stored);
                    (report, Produced::Body(Body::buffered(frame(head, data, self.is_head), trailers)))
                }
                // The handler's writes are committed first, because the client could not be told later that they were not.
                Captured::Flowing(flow) => {
                    let report =
                        shared.rules.report(&shared.engine, head, None, StoredResponse::not_replayable(head.status));
                    (Report { is_partial: true, ..report }, Produced::Flowing(flow))
                }
                Captured::Broken(body) => (Report::interrupted(), Produced::Body(body)),
            };
            return report;
        };
        by_trailers.await
    }

    fn let_go(&mut self) {
        if let HandlerStage::Responded(_, produced @ Produced::Flowing(_), _) = &mut self.stage {
            *produced = Produced::Dropped;
        }
    }
}
