//! What most behaviour tests import: common names, handlers that count their runs, and clients that disconnect.
//!
//! The helpers box their handlers, because the layer and hyper are generic and would be compiled again for each
//! closure.

mod ledger;
mod watched;

pub use crate::{
    charges::{Charges, Running, Visits, pay, record},
    fresh::{Fresh, fresh_store},
    rounds,
    sockets::{Answer, Http, PATIENCE, Runs, Server, VERSIONS, Version, eventually, keyed, serve},
};
pub use ledger::{Ledger, Pen, Trouble};
pub use watched::{Gate, Watched};

pub use std::{convert::Infallible, sync::Arc, time::Duration};

pub use axum::{Router, routing::post};
pub use bytes::Bytes;
pub use futures_util::{FutureExt, StreamExt, future::join_all, stream};
pub use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
pub use http_body::Frame;
pub use http_body_util::{BodyExt, Full};
pub use hyper::body::Incoming;
pub use tokio::time::{Instant, sleep, timeout};
pub use tower::{BoxError, Layer, ServiceExt, service_fn};
pub use tower_http::catch_panic::CatchPanicLayer;
pub use tower_idempotency::{
    Attempt, Body, IdempotencyLayer, MemoryStore, OnAbandoned, OnOutage, Outcome, Scope, Settled, Store,
    StoredResponse, Verdict,
    store::{Claim, Claimed, Fenced, Lease, State, Token},
    testing::{Fault, Faulty, Operation},
};

use std::ops::Deref;

use futures_util::{Stream, future::BoxFuture};
use http::{HeaderMap, request, response};
use http_body_util::{StreamBody, combinators::UnsyncBoxBody};
use tower::util::BoxCloneService;
use tower_idempotency::store::RecordId;

/// Waits until a condition holds that takes time to look at.
#[track_caller]
pub fn eventually_asked(condition: impl AsyncFn() -> bool) -> impl Future<Output = ()> {
    let caller = std::panic::Location::caller();
    async move {
        let start = Instant::now();
        while !condition().await {
            assert!(start.elapsed() < PATIENCE, "the condition at {caller} does not come true");
            sleep(Duration::from_millis(2)).await;
        }
    }
}

/// A response body of any shape.
pub type Reply = UnsyncBoxBody<Bytes, Infallible>;

/// What a handler of [`guard`] sees.
pub struct Seen {
    /// The number of this run, from 1.
    pub run: usize,
    pub head: request::Parts,
    pub body: Bytes,
    pub trailers: Option<HeaderMap>,
}

impl Seen {
    /// The number of the attempt.
    pub fn attempt(&self) -> u32 {
        self.head.extensions.get::<Attempt>().unwrap().number()
    }
}

/// Serves one handler behind a layer, without a framework, and counts its runs.
pub async fn guard(
    layer: &IdempotencyLayer<impl Store>,
    runs: &Runs,
    handler: impl Fn(Seen) -> Response<Reply> + Send + Sync + 'static,
) -> Server {
    serve(layer.layer(counted(runs.clone(), Arc::new(handler)))).await
}

fn counted(
    runs: Runs,
    handler: Arc<dyn Fn(Seen) -> Response<Reply> + Send + Sync>,
) -> BoxCloneService<Request<Body<Incoming>>, Response<Reply>, BoxError> {
    BoxCloneService::new(service_fn(move |request: Request<Body<Incoming>>| {
        let (run, handler) = (runs.count(), handler.clone());
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?;
            let trailers = body.trailers().cloned();
            Ok::<_, BoxError>(handler(Seen { run, head, body: body.to_bytes(), trailers }))
        }
    }))
}

/// A server with one guarded handler, and what belongs to it.
pub struct Guarded {
    server: Server,
    pub layer: IdempotencyLayer<Fresh>,
    pub store: Fresh,
    pub runs: Runs,
}

impl Deref for Guarded {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.server
    }
}

impl Guarded {
    /// How often the handler ran, and how many records there are.
    pub async fn runs_and_records(&self) -> (usize, usize) {
        (self.runs.total(), self.store.len().await)
    }
}

/// Serves one handler behind a layer with these options.
pub async fn guarded(
    store: Fresh,
    options: impl FnOnce(IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh>,
    handler: impl Fn(Seen) -> Response<Reply> + Send + Sync + 'static,
) -> Guarded {
    let (layer, runs) = (options(IdempotencyLayer::new(store.clone())), Runs::default());
    let server = guard(&layer, &runs, handler).await;
    Guarded { server, layer, store, runs }
}

/// As [`guarded`], with a handler that answers with 201, the number of its run and the body of the request.
pub async fn counting(
    store: Fresh,
    options: impl FnOnce(IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh>,
) -> Guarded {
    let handler = |seen: Seen| {
        let body = format!("run {} of {}", seen.run, String::from_utf8_lossy(&seen.body));
        reply(Response::builder().status(201), body)
    };
    guarded(store, options, handler).await
}

/// Serves a handler whose first run panics, and whose others tell the number of the run and of the attempt.
pub async fn serve_interrupted(runs: &Runs, layer: &IdempotencyLayer<impl Store>) -> Server {
    let counted = runs.clone();
    let handler = post(async move |attempt: Attempt| {
        let run = counted.count();
        assert!(run > 1, "the first run is interrupted");
        format!("run {run}, attempt {}", attempt.number())
    });
    serve(Router::new().route("/pay", handler).layer(layer.clone()).layer(CatchPanicLayer::new())).await
}

/// Makes a response with a body of a known length.
pub fn reply(head: response::Builder, body: impl Into<Bytes>) -> Response<Reply> {
    head.body(Full::new(body.into()).boxed_unsync()).unwrap()
}

/// Makes a response with a body of an unknown length, frame by frame.
pub fn framed(head: response::Builder, frames: impl Stream<Item = Frame<Bytes>> + Send + 'static) -> Response<Reply> {
    head.body(StreamBody::new(frames.map(Ok)).boxed_unsync()).unwrap()
}

/// Makes one header field.
pub fn field(name: &'static str, value: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))])
}

/// Sends a request and its retry, and checks that the second answer is a replay and the first one is not.
pub async fn twice(send: impl AsyncFn() -> Answer) -> (Answer, Answer) {
    let (first, retry) = (send().await, send().await);
    assert!(!first.is_replay() && retry.is_replay(), "{first:?} {retry:?}");
    (first, retry)
}

/// Checks that a retry learns that the request was done, with 201, and that its response was not kept.
#[track_caller]
pub fn assert_done_but_not_replayable(retry: &Answer) {
    assert_eq!(retry.problem(), "not-replayable");
    let document: serde_json::Value = serde_json::from_slice(&retry.body).unwrap();
    assert_eq!(document["first_status"], 201);
}

/// POSTs to `/pay` under a key, and goes away when `moment` comes: HTTP/1.1 closes the socket, HTTP/2 resets the stream.
pub async fn go_away(version: Version, server: &Server, key: &str, moment: impl Future<Output = ()>) {
    let http = Http::new(version);
    tokio::select! {
        answer = http.pay(server, key) => panic!("answered too early: {answer:?}"),
        () = moment => {}
    }
}

/// What a handler of [`call`] gives.
pub type Handled = Result<Response<Full<Bytes>>, &'static str>;

/// Sends a request under a key through a layer to a handler, without a socket, so that time can be paused.
pub fn call<F>(
    layer: &IdempotencyLayer<impl Store>,
    key: &str,
    handler: impl Fn(Request<Body<Full<Bytes>>>) -> F + Clone + Send + 'static,
) -> impl Future<Output = Result<Answer, &'static str>> + Send + 'static
where
    F: Future<Output = Handled> + Send + 'static,
{
    call_boxed(layer, key, BoxCloneService::new(service_fn(handler)))
}

type BoxedHandler = BoxCloneService<Request<Body<Full<Bytes>>>, Response<Full<Bytes>>, &'static str>;

fn call_boxed(
    layer: &IdempotencyLayer<impl Store>,
    key: &str,
    handler: BoxedHandler,
) -> BoxFuture<'static, Result<Answer, &'static str>> {
    let request = Request::post("/pay").header("idempotency-key", key).body(Full::from("{}")).unwrap();
    let answer = layer.layer(handler).oneshot(request).boxed();
    Box::pin(async move {
        // Paused time may pass in great steps.
        let answer = timeout(3 * PATIENCE, answer).await.expect("an answer in time")?;
        let (head, body) = answer.into_parts();
        let body = body.collect().await.unwrap();
        let trailers = body.trailers().cloned();
        Ok(Answer { status: head.status, headers: head.headers, body: body.to_bytes(), trailers })
    })
}

/// Lets a run of a key fail, so that nobody knows what it did.
pub async fn interrupt(layer: &IdempotencyLayer<impl Store>, key: &str) {
    assert_eq!(call(layer, key, async |_| Err("interrupted")).await, Err("interrupted"));
}

/// Sends a charge under a key through a layer, without a socket. The answer names the attempt in `x-attempt`.
pub fn charge(
    layer: &IdempotencyLayer<impl Store>,
    key: &str,
    charges: &Charges,
) -> impl Future<Output = Answer> + Send + 'static {
    let charges = charges.clone();
    let answer = call(layer, key, move |request| {
        let attempt = request.extensions().get::<Attempt>().map_or(0, Attempt::number);
        let charges = charges.clone();
        async move {
            let (status, text) = charges.charge().await;
            Ok(Response::builder().status(status).header("x-attempt", attempt).body(Full::from(text)).unwrap())
        }
    });
    answer.map(Result::unwrap)
}

/// Repeats a request until its answer is not "in flight" any more.
pub async fn retry(send: impl AsyncFn() -> Answer) -> Answer {
    let start = Instant::now();
    loop {
        let answer = send().await;
        if answer.status != StatusCode::CONFLICT {
            return answer;
        }
        assert_eq!(answer.problem(), "in-flight");
        assert!(start.elapsed() < PATIENCE, "the key stays blocked");
        sleep(Duration::from_millis(5)).await;
    }
}

/// A layer on a store whose calls can fail. Its lease is so long that a key blocked for it would stay blocked.
pub fn faulty() -> (Arc<Faulty<MemoryStore>>, IdempotencyLayer<Arc<Faulty<MemoryStore>>>) {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    (Arc::clone(&store), IdempotencyLayer::new(store).lease(20 * PATIENCE))
}

/// A lease that ends at once; the record stays.
const OVER: Lease = Lease { term: Duration::ZERO, unsettled: Duration::from_secs(3600) };

/// Ends the lease of a run that goes on, as the store does while its process stands still.
pub async fn end_lease(store: &dyn Store, key: &str) {
    end_lease_of(store, &record(key)).await;
}

pub async fn end_lease_of(store: &dyn Store, id: &RecordId) {
    let token = store.lookup(id).await.unwrap().unwrap().token;
    assert_eq!(store.renew(id, token, OVER, None).await.unwrap(), Fenced::Applied);
}

/// Takes the key of a run over that goes on, as another process does that finds its lease ended.
pub async fn take_over(store: &dyn Store, key: &str) -> Token {
    take_over_id(store, &record(key)).await
}

pub async fn take_over_id(store: &dyn Store, id: &RecordId) -> Token {
    end_lease_of(store, id).await;
    let lost = store.lookup(id).await.unwrap().unwrap();
    let claim = Claim::new(Token::random(), lost.fingerprint, Lease { term: Duration::from_secs(60), ..OVER })
        .replacing(lost.token);
    assert!(matches!(store.claim(id, &claim).await.unwrap(), Claimed::Acquired { .. }));
    claim.token
}

/// Answers a key that was taken over.
pub async fn answer_as_owner(store: &dyn Store, key: &str, token: Token, body: &'static str) {
    let answer = StoredResponse::of(&Response::new(body.into()));
    assert_eq!(store.complete(&record(key), token, &answer, PATIENCE).await.unwrap(), Fenced::Applied);
}
