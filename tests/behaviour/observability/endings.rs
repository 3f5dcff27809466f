//! Produces every outcome of a guarded request, with a key, a scope and a body that must not appear in any log.

use std::pin::Pin;

use http_body::Body as HttpBody;
use http_body_util::StreamBody;
use support::{failing_store::FailingStore, prelude::*};
use tokio::sync::Notify;
use tower_idempotency::{KeySource, Rejection, store::StoreError};

/// Part of each key, scope and body, and of what stores say in their errors.
pub(crate) const SECRET: &str = "classified";

const KEY: &str = "classified-key";

type Ending = Pin<Box<dyn Future<Output = Vec<(&'static str, u64)>>>>;

/// What each of them is to be counted as.
pub(crate) fn endings() -> Vec<Ending> {
    vec![
        Box::pin(async {
            let layer = memory();
            assert_eq!(send(&layer, post(), created).await, Ok(201));
            assert_eq!(send(&layer, post(), created).await, Ok(201));
            let mut other = post();
            *other.uri_mut() = "/other".parse().unwrap();
            assert_eq!(send(&layer, other, created).await, Ok(400));
            vec![("completed", 1), ("replayed", 1), ("key-reused", 1)]
        }),
        Box::pin(async {
            let layer = memory().require_key();
            assert_eq!(send(&layer, Request::post("/").body(body()).unwrap(), created).await, Ok(400));
            let twice = Request::post("/").header("idempotency-key", KEY).header("idempotency-key", KEY);
            assert_eq!(send(&layer, twice.body(body()).unwrap(), created).await, Ok(400));
            assert_eq!(send(&layer.scope(|_| None), post(), created).await, Ok(401));
            vec![("key-missing", 1), ("key-malformed", 1), ("unknown-caller", 1)]
        }),
        Box::pin(async {
            let none = KeySource::custom(|_, _| Ok(None));
            let gone = KeySource::custom(|_, _| Err(Rejection::Custom { status: StatusCode::GONE, detail: SECRET }));
            assert_eq!(send(&memory().key_source(none.clone()), post(), created).await, Ok(201));
            assert_eq!(send(&memory().key_source(gone), post(), created).await, Ok(410));
            assert_eq!(send(&memory().webhook(SECRET, none, |_, _| false), post(), created).await, Ok(400));
            vec![("keyless", 1), ("refused", 1), ("bad-signature", 1)]
        }),
        Box::pin(async {
            assert_eq!(send(&memory().request_limit(5), post(), created).await, Ok(413));
            let broken = StreamBody::new(stream::iter([Ok(Frame::data(Bytes::from(SECRET))), Err(SECRET)]));
            assert_eq!(send(&memory(), post().map(|_| broken), created).await, Ok(400));
            vec![("body-too-large", 1), ("body-incomplete", 1)]
        }),
        Box::pin(async {
            let endless = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>());
            assert_eq!(send(&memory(), post().map(|_| endless), created).now_or_never(), None);
            vec![("cancelled", 1)]
        }),
        Box::pin(async {
            let (layer, begun, gate) = (memory().max_runs(1), Arc::new(Notify::new()), Arc::new(Notify::new()));
            let held = (Arc::clone(&begun), Arc::clone(&gate));
            let mut first = Box::pin(send(&layer, post(), move |_| {
                let (begun, gate) = held.clone();
                async move {
                    begun.notify_one();
                    gate.notified().await;
                    Ok(answer(201))
                }
            }));
            tokio::select! {
                answer = &mut first => panic!("answered too early: {answer:?}"),
                () = begun.notified() => {}
            }
            assert_eq!(send(&layer, post(), created).await, Ok(409));
            let mut other = post();
            other.headers_mut().insert("idempotency-key", "another-classified-key".parse().unwrap());
            assert_eq!(send(&layer, other, created).await, Ok(503));
            gate.notify_one();
            assert_eq!(first.await, Ok(201));
            vec![("in-flight", 1), ("too-many-runs", 1), ("completed", 1)]
        }),
        Box::pin(async {
            let layer = memory();
            assert_eq!(send(&layer, post(), async |_| Ok(answer(503))).await, Ok(503));
            vec![("released", 1)]
        }),
        Box::pin(async {
            let layer = memory();
            assert_eq!(send(&layer, post(), async |_| Ok(answer(500))).await, Ok(500));
            assert_eq!(send(&layer, post(), created).await, Ok(500));
            vec![("server-error-stored", 1), ("replayed", 1)]
        }),
        Box::pin(async {
            let layer = memory().on_abandoned(OnAbandoned::Refuse);
            assert_eq!(send(&layer, post(), async |_| Err(SECRET)).await, Err(SECRET));
            assert_eq!(send(&layer, post(), created).await, Ok(409));
            let cut_short = async |_| {
                let mut answer = answer(504);
                answer.extensions_mut().insert(Outcome::Interrupted);
                Ok(answer)
            };
            assert_eq!(send(&memory(), post(), cut_short).await, Ok(504));
            let panicking = async |_| panic!("the handler panics, as the test asks for");
            let panicked = std::panic::AssertUnwindSafe(send(&memory(), post(), panicking)).catch_unwind().await;
            assert!(panicked.is_err());
            vec![("abandoned", 3), ("outcome-unknown", 1)]
        }),
        Box::pin(async {
            let layer = memory().run_timeout(Duration::from_millis(1));
            assert_eq!(send(&layer, post(), async |_| std::future::pending().await).await, Ok(503));
            vec![("timed-out", 1)]
        }),
        Box::pin(async {
            let layer = memory().response_limit(5);
            assert_eq!(send(&layer, post(), created).await, Ok(201));
            assert_eq!(layer.drain(PATIENCE).await, 0);
            assert_eq!(send(&layer, post(), created).await, Ok(409));
            vec![("streaming", 1), ("not-replayable", 1)]
        }),
        Box::pin(async {
            // A claim that the store rejects is no outage.
            for outage in [OnOutage::Refuse, OnOutage::Proceed] {
                assert_eq!(
                    send(&layer(FailingStore(StoreError::rejected)).on_outage(outage), post(), created).await,
                    Ok(500)
                );
            }
            vec![("store-rejected", 2)]
        }),
        Box::pin(async {
            // Without reruns, the release of a failed claim would be repeated for as long as this store is down.
            let down = layer(FailingStore(StoreError::unavailable)).on_abandoned(OnAbandoned::Rerun);
            let down = down.lease(Duration::from_secs(30));
            assert_eq!(send(&down, post(), created).await, Ok(503));
            let proceeding = down.on_outage(OnOutage::Proceed);
            assert_eq!(send(&proceeding, post(), created).await, Ok(201));
            assert_eq!(send(&layer(FailingStore(|_| StoreError::full())), post(), created).await, Ok(503));
            assert_eq!(send(&layer(FailingStore(StoreError::damaged)), post(), created).await, Ok(500));
            vec![("store-unavailable", 1), ("unprotected", 1), ("store-full", 1), ("record-damaged", 1)]
        }),
        Box::pin(async {
            let store = Arc::new(Faulty::new(MemoryStore::new()));
            let layer = layer(Arc::clone(&store));
            store.fail_next(Operation::Complete, Fault::BeforeEffect);
            assert_eq!(send(&layer, post(), created).await, Ok(201));
            assert_eq!(layer.drain(PATIENCE).await, 0);
            assert_eq!(send(&layer, post(), created).await, Ok(201));
            vec![("pending", 1), ("replayed", 1)]
        }),
        Box::pin(async {
            let store = Arc::new(MemoryStore::new());
            let taken = Arc::clone(&store);
            let late = move |_| {
                let store = Arc::clone(&taken);
                async move {
                    take_over(&store, KEY).await;
                    Ok(answer(201))
                }
            };
            assert_eq!(send(&IdempotencyLayer::new(store), post(), late).await, Ok(409));
            vec![("superseded", 1)]
        }),
        Box::pin(async {
            let ledger = Ledger::new();
            ledger.plan(Trouble::FailBefore);
            let writing = async |request: Request<_>| {
                Pen::of(request.extensions()).unwrap().write(SECRET);
                Ok(answer(201))
            };
            assert_eq!(send(&IdempotencyLayer::transactional(ledger), post(), writing).await, Ok(503));
            vec![("not-committed", 1)]
        }),
        Box::pin(async {
            let layer = memory();
            let inner = layer.layer(service_fn(async |_| Ok::<_, Infallible>(answer(201))));
            assert_eq!(layer.layer(inner).oneshot(post()).await.unwrap().status(), 201);
            vec![("nested", 1), ("completed", 1)]
        }),
    ]
}

fn layer<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).scope(|_| Some(Scope::new("classified-scope")))
}

fn memory() -> IdempotencyLayer<MemoryStore> {
    layer(MemoryStore::new())
}

fn body() -> Full<Bytes> {
    Full::from("classified-body")
}

fn post() -> Request<Full<Bytes>> {
    Request::post("/").header("idempotency-key", KEY).body(body()).unwrap()
}

fn answer(status: u16) -> Response<Full<Bytes>> {
    Response::builder().status(status).body(body()).unwrap()
}

async fn created<T>(_: T) -> Handled {
    Ok(answer(201))
}

/// Sends a request through a layer, and returns the status of the answer.
async fn send<B, F>(
    layer: &IdempotencyLayer<impl Store>,
    request: Request<B>,
    handler: impl Fn(Request<Body<B>>) -> F + Clone + Send + 'static,
) -> Result<u16, &'static str>
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
    F: Future<Output = Handled> + Send + 'static,
{
    layer
        .layer(tower::util::BoxCloneService::new(service_fn(handler)))
        .oneshot(request)
        .boxed()
        .await
        .map(|answer| answer.status().as_u16())
}
