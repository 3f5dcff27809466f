//! When `outcome-unknown` becomes final. A call to a gateway outlives a handler that is cancelled or that gives up, so
//! such a run counts as a crash. Only a panic and a refused step are final at once.

use std::{future::pending, io, panic::resume_unwind};

use axum::body::Body as AxumBody;
use futures_util::future::BoxFuture;
use support::prelude::*;
use tower::{ServiceBuilder, util::BoxCloneService};

type Layer = IdempotencyLayer<Arc<MemoryStore>>;
type Options = fn(Layer) -> Layer;
type Handled = Result<Response<AxumBody>, BoxError>;
type Handler = Arc<dyn Fn(Attempt) -> BoxFuture<'static, Handled> + Send + Sync>;
type App = BoxCloneService<Request<String>, Response<AxumBody>, BoxError>;

const SECOND: Duration = Duration::from_secs(1);
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// Media types, which decide how the layer reads a body.
const BUFFERED: &str = "text/plain";
const STREAMED: &str = "text/event-stream";

/// The layers that run requests at most once, each with the seconds of its lease.
const LAYERS: [(Options, u32); 3] =
    [(|layer| layer, 30), (Layer::recommended, 30), (|layer| layer.lease(60 * SECOND), 60)];

/// How a run ends.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Ending {
    RunTimeout,
    RunTimeoutInBody(&'static str),
    /// Tower's timeout, between the layer and the handler.
    InnerTimeout,
    ServiceError,
    BrokenBody(&'static str),
    Panic,
    PanicInBody(&'static str),
    RefusedStep,
}

impl Ending {
    async fn play(self, attempt: Attempt) -> Handled {
        match self {
            Self::RunTimeout | Self::InnerTimeout => pending().await,
            Self::RunTimeoutInBody(kind) => Ok(cut_short(kind, pending())),
            Self::ServiceError => Err("the gateway has closed the connection".into()),
            Self::BrokenBody(kind) => Ok(cut_short(kind, async { io::Error::other("broken") })),
            Self::Panic => resume_unwind(Box::new(())),
            Self::PanicInBody(kind) => Ok(cut_short(kind, async { resume_unwind(Box::new(())) })),
            Self::RefusedStep => {
                attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap_err();
                Ok(Response::builder().status(503).body(AxumBody::empty())?)
            }
        }
    }

    /// Puts a handler behind the layer, with the timeout that this ending needs.
    fn guard(self, layer: Layer, handler: Handler) -> App {
        let has_run_timeout = matches!(self, Self::RunTimeout | Self::RunTimeoutInBody(_));
        let service = ServiceBuilder::new()
            .map_response(|response: Response<Body<AxumBody>>| response.map(AxumBody::new))
            .layer(if has_run_timeout { layer.run_timeout(TIME_LIMIT) } else { layer })
            .timeout(if self == Self::InnerTimeout { TIME_LIMIT } else { 3600 * SECOND })
            .service_fn(move |request: Request<Body<String>>| handler(request.extensions().get().cloned().unwrap()));
        BoxCloneService::new(service)
    }
}

/// Returns a response that has one piece, and a second later waits for this error.
fn cut_short(kind: &'static str, error: impl Future<Output = io::Error> + Send + 'static) -> Response<AxumBody> {
    let pieces = stream::iter([Ok("half")]).chain(stream::once(sleep(SECOND).then(|()| error).map(Err)));
    Response::builder().header("content-type", kind).body(AxumBody::from_stream(pieces)).unwrap()
}

fn instance(store: &Arc<MemoryStore>) -> Layer {
    IdempotencyLayer::new(Arc::clone(store)).scope(|_| Some("anna".into()))
}

/// Returns `None` if the client gets no complete response.
async fn send(app: &App, key: &str) -> Option<Answer> {
    let request = Request::post("/").header("idempotency-key", key).body(String::new()).unwrap();
    let response = app.clone().oneshot(request);
    let answer = tokio::spawn(async {
        let (head, body) = response.await.ok()?.into_parts();
        let body = body.collect().await.ok()?.to_bytes();
        Some(Answer { status: head.status, headers: head.headers, body, trailers: None })
    });
    answer.await.ok()?
}

/// Two instances, of which the first has ended a run of the key `k`.
struct Ended {
    instances: [App; 2],
    runs: Runs,
    at: Instant,
    name: String,
}

impl Ended {
    /// Ends a run in this way under a layer with these options, optionally after a decision.
    async fn by(ending: Ending, options: Options, has_decision: bool) -> Self {
        let runs = Runs::default();
        let counted = runs.clone();
        let handler: Handler = Arc::new(move |attempt| {
            counted.count();
            Box::pin(async move {
                if has_decision {
                    attempt.decide("order", async || Ok::<_, ()>(1)).await.unwrap();
                }
                ending.play(attempt).await
            })
        });
        let store = Arc::new(MemoryStore::new());
        let instances = [(); 2].map(|()| ending.guard(options(instance(&store)), Arc::clone(&handler)));
        let name = format!("{ending:?}, with a decision: {has_decision}");
        let first = send(&instances[0], "k").await;
        assert!(first.as_ref().is_none_or(|first| first.status.is_server_error()), "{name}: {first:?}");
        Self { instances, runs, at: Instant::now(), name }
    }

    /// Checks that a retry at this time runs on neither instance. Returns whether each has sent `Retry-After`.
    async fn is_retryable_after(&self, time: Duration) -> Vec<bool> {
        tokio::time::sleep_until(self.at + time).await;
        let mut retryable = Vec::new();
        for app in &self.instances {
            let retry = send(app, "k").await;
            assert_eq!(self.runs.total(), 1, "{}, after {time:?}", self.name);
            let retry = retry.unwrap();
            assert_eq!(retry.problem(), "outcome-unknown", "{}, after {time:?}", self.name);
            retryable.push(retry.headers.contains_key("retry-after"));
        }
        retryable
    }
}

async fn assert_final_after_four_leases(ending: Ending) {
    for (options, lease) in LAYERS {
        for has_decision in [false, true] {
            let ended = Ended::by(ending, options, has_decision).await;
            for (seconds, expected) in [(0, true), (4 * lease - 1, true), (4 * lease + 1, false), (3600, false)] {
                let retryable = ended.is_retryable_after(seconds * SECOND).await;
                assert_eq!(retryable, [expected; 2], "{}, {seconds} s after a lease of {lease} s", ended.name);
            }
        }
    }
}

async fn assert_final_at_once(ending: Ending) {
    for (options, _) in LAYERS {
        for has_decision in [false, true] {
            let ended = Ended::by(ending, options, has_decision).await;
            assert_eq!(ended.is_retryable_after(Duration::ZERO).await, [false; 2], "{}", ended.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn after_run_timeout_it_is_final_only_after_four_leases() {
    for ending in [Ending::RunTimeout, Ending::RunTimeoutInBody(BUFFERED), Ending::RunTimeoutInBody(STREAMED)] {
        assert_final_after_four_leases(ending).await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_timeout_inside_the_layer_it_is_final_only_after_four_leases() {
    assert_final_after_four_leases(Ending::InnerTimeout).await;
}

#[tokio::test(start_paused = true)]
async fn after_an_error_of_the_service_it_is_final_only_after_four_leases() {
    assert_final_after_four_leases(Ending::ServiceError).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_broken_body_it_is_final_only_after_four_leases() {
    for kind in [BUFFERED, STREAMED] {
        assert_final_after_four_leases(Ending::BrokenBody(kind)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_panic_in_the_handler_or_in_its_buffered_body_it_is_final_at_once() {
    for ending in [Ending::Panic, Ending::PanicInBody(BUFFERED)] {
        assert_final_at_once(ending).await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_panic_in_a_streamed_body_it_is_final_at_once() {
    assert_final_at_once(Ending::PanicInBody(STREAMED)).await;
}

#[tokio::test(start_paused = true)]
async fn after_a_refused_step_it_is_final_at_once() {
    assert_final_at_once(Ending::RefusedStep).await;
}

/// Retries the key for as long as the client has no response or is told to retry. Returns the last response.
async fn retry_as_told(app: &App, key: &str) -> Answer {
    let start = Instant::now();
    loop {
        match send(app, key).await {
            Some(answer) if !answer.headers.contains_key("retry-after") => return answer,
            _ => sleep(2 * SECOND).await,
        }
        assert!(start.elapsed() < 140 * SECOND, "the rejection does not become final");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_follows_the_retry_rules_pays_a_slow_gateway_once() {
    for ending in [Ending::RunTimeout, Ending::InnerTimeout] {
        let (calls, charges) = (Runs::default(), Runs::default());
        let charged = charges.clone();
        let pay: Handler = Arc::new(move |_| {
            let time = if calls.count() == 1 { 25 * SECOND } else { SECOND };
            let charged = charged.clone();
            // The gateway does not stop when its caller hangs up.
            let gateway = tokio::spawn(sleep(time).map(move |()| charged.count()));
            Box::pin(async { Ok(Response::new(gateway.await?.to_string().into())) })
        });
        let app = ending.guard(instance(&Arc::default()), pay);
        assert_eq!(retry_as_told(&app, "first").await.problem(), "outcome-unknown");
        // After a final rejection, the client looks for its charge, and uses a new key if it finds none.
        if charges.total() == 0 {
            retry_as_told(&app, "second").await;
        }
        sleep(60 * SECOND).await;
        assert_eq!(charges.total(), 1, "{ending:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_may_be_repeated_runs_again_right_after_a_timeout() {
    let reruns: [Options; 2] = [Layer::resumable, |layer| layer.on_abandoned(OnAbandoned::Rerun)];
    for options in reruns {
        for ending in [Ending::RunTimeout, Ending::InnerTimeout] {
            let runs = Runs::default();
            let handler: Handler = Arc::new(move |attempt| match runs.count() {
                1 => Box::pin(ending.play(attempt)),
                _ => Box::pin(async { Ok(Response::default()) }),
            });
            let app = ending.guard(options(instance(&Arc::default())), handler);
            let start = Instant::now();
            assert_eq!(retry_as_told(&app, "k").await.status, 200, "{ending:?}");
            assert_eq!(start.elapsed().as_secs(), 12, "{ending:?}");
        }
    }
}
