//! Layers outside and inside this one: timeouts, panics, logs, limits and CORS, and resources that an outer layer holds
//! for the handler.

use std::{convert::Infallible, pin::Pin, sync::Arc, time::Duration};

use axum::{
    BoxError, Router,
    error_handling::HandleErrorLayer,
    extract::Request,
    middleware::{Next, from_fn},
    response::IntoResponse,
    routing::{MethodRouter, post},
};
use bytes::Bytes;
use futures_util::stream;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use support::{
    charges::{Charges, Visits},
    sockets::{Answer, Http, PATIENCE, Runs, Server, VERSIONS, eventually, keyed, serve},
};
use tokio::{net::TcpStream, sync::Mutex};
use tower::{ServiceBuilder, ServiceExt, service_fn, timeout::TimeoutLayer as ErrorTimeoutLayer};
use tower_http::{
    catch_panic::CatchPanicLayer, cors::CorsLayer, limit::RequestBodyLimitLayer, timeout::TimeoutLayer,
    trace::TraceLayer,
};
use tower_idempotency::{Body, IdempotencyLayer, MemoryStore, RunToEndLayer};

/// How long a request waits for a charge that is held.
const SHORT: Duration = Duration::from_millis(300);

fn guard() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new())
}

fn charging(charges: &Charges) -> Router {
    let charges = charges.clone();
    Router::new().route("/pay", post(async move || charges.charge().await))
}

/// Retries, as a client does, until the charge was made.
async fn until_created(http: &Http, server: &Server) -> Answer {
    let retries = async {
        loop {
            let answer = http.pay(server, "k").await;
            if answer.status == StatusCode::CREATED {
                return answer;
            }
        }
    };
    tokio::time::timeout(PATIENCE, retries).await.expect("a retry gets the answer")
}

fn seen(answer: &Answer) -> (StatusCode, bool) {
    (answer.status, answer.is_replay())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_outside_ends_the_waiting_and_a_retry_gets_the_response() {
    let (charges, http) = (Charges::held(), Http::new(VERSIONS[0]));
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, SHORT);
    let server = serve(charging(&charges).layer(guard()).layer(timeout)).await;
    // Once more if a busy machine was so slow that the time was up before the claim.
    while charges.runs.total() < 1 {
        assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::GATEWAY_TIMEOUT, false));
    }
    charges.let_go(1);
    let answer = until_created(&http, &server).await;
    assert_eq!((answer.is_replay(), &answer.body[..], charges.runs.total()), (true, &b"charge 1"[..], 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_of_tower_http_inside_cuts_the_run_off_and_stores_its_status_for_good() {
    let (charges, http) = (Charges::held(), Http::new(VERSIONS[0]));
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, SHORT);
    let server = serve(charging(&charges).layer(timeout).layer(guard())).await;
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::GATEWAY_TIMEOUT, false));
    charges.let_go(1);
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::GATEWAY_TIMEOUT, true), "no retry ever charges");
    assert_eq!(charges.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_inside_that_is_an_error_blocks_the_retries_of_its_key() {
    let (charges, http) = (Charges::held(), Http::new(VERSIONS[0]));
    let layers = ServiceBuilder::new()
        .layer(HandleErrorLayer::new(async |_: BoxError| StatusCode::GATEWAY_TIMEOUT))
        .layer(guard())
        .layer(ErrorTimeoutLayer::new(SHORT));
    let server = serve(charging(&charges).route_layer(layers)).await;
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::GATEWAY_TIMEOUT, false));
    charges.let_go(1000);
    assert_eq!(http.pay(&server, "k").await.problem(), "outcome-unknown");
    assert_eq!(charges.runs.total(), 1);
}

/// Panics in its first run.
fn panicking(runs: &Runs) -> MethodRouter {
    let runs = runs.clone();
    post(async move || assert!(runs.count() > 1, "the first run panics"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_that_is_caught_outside_abandons_the_key_and_one_that_is_caught_inside_is_its_response() {
    let http = Http::new(VERSIONS[0]);
    let (outside, inside) = (Runs::default(), Runs::default());

    let app = Router::new().route("/pay", panicking(&outside)).layer(guard()).layer(CatchPanicLayer::new());
    let server = serve(app).await;
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::INTERNAL_SERVER_ERROR, false));
    assert_eq!(http.pay(&server, "k").await.problem(), "outcome-unknown");
    assert_eq!(outside.total(), 1);

    let app = Router::new().route("/pay", panicking(&inside)).layer(CatchPanicLayer::new()).layer(guard());
    let server = serve(app).await;
    for replay in [false, true, true] {
        assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::INTERNAL_SERVER_ERROR, replay));
    }
    assert_eq!(inside.total(), 1, "no retry ever charges");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_outside_shows_every_request_and_one_inside_shows_runs() {
    let http = Http::new(VERSIONS[0]);
    let [outside, inside] = [(); 2].map(|()| Runs::default());
    let trace = |runs: &Runs| {
        let runs = runs.clone();
        TraceLayer::new_for_http().on_request(move |_: &Request, _: &tracing::Span| {
            runs.count();
        })
    };
    let app = charging(&Charges::free()).layer(trace(&inside)).layer(guard()).layer(trace(&outside));
    let server = serve(app).await;
    http.pay(&server, "k").await;
    assert!(http.pay(&server, "k").await.is_replay());
    assert_eq!(http.post(&server, "/pay", "k", "other").await.problem(), "key-reused");
    assert_eq!((outside.total(), inside.total()), (3, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_limit_outside_leaves_the_key_free_and_one_inside_uses_it_up() {
    let http = Http::new(VERSIONS[0]);
    let send = async |server: &Server, body| http.post(server, "/pay", "k", body).await;
    let limit = RequestBodyLimitLayer::new(4);

    let server = serve(charging(&Charges::free()).layer(guard()).layer(limit)).await;
    assert_eq!(seen(&send(&server, "too long").await), (StatusCode::PAYLOAD_TOO_LARGE, false));
    assert_eq!(seen(&send(&server, "{}").await), (StatusCode::CREATED, false));

    let server = serve(charging(&Charges::free()).layer(limit).layer(guard())).await;
    assert_eq!(seen(&send(&server, "too long").await), (StatusCode::PAYLOAD_TOO_LARGE, false));
    assert_eq!(seen(&send(&server, "too long").await), (StatusCode::PAYLOAD_TOO_LARGE, true));
    assert_eq!(send(&server, "{}").await.problem(), "key-reused");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_401_of_an_authentication_inside_leaves_the_key_free() {
    let authenticate = from_fn(async |request: Request, next: Next| {
        if request.headers().contains_key("authorization") {
            next.run(request).await
        } else {
            StatusCode::UNAUTHORIZED.into_response()
        }
    });
    let http = Http::new(VERSIONS[0]);
    let server = serve(charging(&Charges::free()).layer(authenticate).layer(guard())).await;
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::UNAUTHORIZED, false));
    assert_eq!(seen(&http.pay(&server, "k").await), (StatusCode::UNAUTHORIZED, false));
    let request = keyed(&server, "/pay", "k").header("authorization", "a").body(Full::from("{}")).unwrap();
    assert_eq!(seen(&http.send(request).await.unwrap()), (StatusCode::CREATED, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_limit_outside_that_cuts_a_chunked_body_looks_like_a_body_that_broke_off() {
    let store = Arc::new(MemoryStore::new());
    let layer = IdempotencyLayer::new(Arc::clone(&store));
    let server = serve(charging(&Charges::free()).layer(layer).layer(RequestBodyLimitLayer::new(4))).await;
    assert_eq!(send_chunked(&server).await.problem(), "body-incomplete");
    assert!(store.is_empty());
}

const SHOP: &str = "https://shop.example";
const OFFICE: &str = "https://office.example";

fn cors() -> CorsLayer {
    CorsLayer::new()
        .allow_origin([SHOP, OFFICE].map(HeaderValue::from_static))
        .allow_methods([Method::POST])
        .allow_headers([header::CONTENT_TYPE, HeaderName::from_static("idempotency-key")])
        .expose_headers(["retry-after", "idempotency-rejection", "idempotent-replayed"].map(HeaderName::from_static))
}

async fn preflight(http: &Http, server: &Server) -> Answer {
    let request = http::Request::builder().method(Method::OPTIONS).uri(server.uri("/pay")).header("origin", SHOP);
    let request = request.header("access-control-request-method", "POST");
    let request = request.header("access-control-request-headers", "idempotency-key");
    http.send(request.body(Full::default()).unwrap()).await.unwrap()
}

async fn pay_from(origin: &str, http: &Http, server: &Server, body: &'static str) -> Answer {
    let request = keyed(server, "/pay", "k").header("origin", origin);
    http.send(request.body(Full::new(Bytes::from(body))).unwrap()).await.unwrap()
}

/// The origin whose pages may read an answer.
fn reader(answer: &Answer) -> Option<&str> {
    answer.headers.get("access-control-allow-origin").map(|origin| origin.to_str().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn with_cors_outside_a_page_can_read_first_responses_replays_and_refusals() {
    for version in VERSIONS {
        let http = Http::new(version);
        let layer = IdempotencyLayer::new(MemoryStore::new()).require_key();
        let server = serve(Router::new().route("/pay", post(async || "paid")).layer(layer).layer(cors())).await;

        let allowed = preflight(&http, &server).await;
        assert_eq!((allowed.status, reader(&allowed)), (StatusCode::OK, Some(SHOP)));
        assert!(allowed.headers["access-control-allow-headers"].to_str().unwrap().contains("idempotency-key"));

        for (origin, body, status, replay) in [
            (SHOP, "{}", StatusCode::OK, false),
            (SHOP, "{}", StatusCode::OK, true),
            (OFFICE, "{}", StatusCode::OK, true),
            (SHOP, "[]", StatusCode::BAD_REQUEST, false),
        ] {
            let answer = pay_from(origin, &http, &server, body).await;
            assert_eq!((answer.status, answer.is_replay(), reader(&answer)), (status, replay, Some(origin)));
            let exposed = &answer.headers["access-control-expose-headers"];
            assert_eq!(exposed, "retry-after,idempotency-rejection,idempotent-replayed");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_cors_inside_a_page_cannot_read_refusals_nor_replays_of_another_origin() {
    let http = Http::new(VERSIONS[0]);
    let layer = IdempotencyLayer::new(MemoryStore::new()).require_key();
    let server = serve(Router::new().route("/pay", post(async || "paid")).layer(cors()).layer(layer)).await;

    assert_eq!(reader(&preflight(&http, &server).await), Some(SHOP), "OPTIONS is not guarded");
    assert_eq!(reader(&pay_from(SHOP, &http, &server, "{}").await), Some(SHOP));
    let replay = pay_from(OFFICE, &http, &server, "{}").await;
    assert_eq!((replay.is_replay(), reader(&replay)), (true, Some(SHOP)), "the permission of the first request");
    let refused = pay_from(SHOP, &http, &server, "[]").await;
    assert_eq!((refused.problem().as_str(), reader(&refused)), ("key-reused", None));
}

tokio::task_local! {
    static USER: &'static str;
}

/// Charges while an outer layer holds an account, and names the user, whom another one keeps in a task-local, at the end.
fn charging_within(charges: &Charges, account: &Arc<Mutex<()>>) -> Router {
    let (charges, account) = (charges.clone(), Arc::clone(account));
    let charge = async move || {
        let (status, text) = charges.charge().await;
        (status, format!("{text} of {}", USER.get()))
    };
    let one_by_one = move |request: Request, next: Next| {
        let account = Arc::clone(&account);
        async move {
            let _held = account.lock().await;
            next.run(request).await
        }
    };
    let authenticated = async |request: Request, next: Next| USER.scope("alice", next.run(request)).await;
    let idempotency = IdempotencyLayer::new(MemoryStore::new());
    let app = Router::new().route("/pay", post(charge)).route_layer(idempotency);
    app.layer(from_fn(authenticated)).layer(from_fn(one_by_one))
}

#[tokio::test(flavor = "multi_thread")]
async fn what_outer_layers_hold_is_held_to_the_end_of_the_run_within_run_to_end() {
    for version in VERSIONS {
        let (charges, account) = (Charges::held(), Arc::new(Mutex::new(())));
        let visits = Visits::default();
        let server = serve(visits.watch(charging_within(&charges, &account).layer(RunToEndLayer))).await;
        let http = Http::new(version);
        tokio::select! {
            answer = http.pay(&server, "k") => panic!("answered too early: {answer:?}"),
            () = charges.runs.reach(1) => drop(http),
        }
        eventually(|| visits.dropped.total() == 1).await;
        assert!(account.try_lock().is_err(), "the account is locked while the handler runs");
        charges.let_go(1);
        let retry = Http::new(version).pay(&server, "k").await;
        assert_eq!((retry.status, &retry.body[..]), (StatusCode::CREATED, &b"charge 1 of alice"[..]));
        assert!(retry.is_replay() && charges.runs.total() == 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_run_to_end_a_client_that_disconnects_ends_what_outer_layers_hold() {
    let (charges, account) = (Charges::held(), Arc::new(Mutex::new(())));
    let server = serve(charging_within(&charges, &account)).await;
    let http = Http::new(VERSIONS[0]);
    tokio::select! {
        answer = http.pay(&server, "k") => panic!("answered too early: {answer:?}"),
        () = charges.runs.reach(1) => drop(http),
    }
    eventually(|| account.try_lock().is_ok()).await;
    charges.let_go(1);
}

#[test]
fn layers_that_respond_by_themselves_stand_outside_in_one_builder() {
    let timeout = TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, Duration::from_secs(3));
    let stack = ServiceBuilder::new()
        .layer(CorsLayer::permissive())
        .layer(timeout)
        .layer(RunToEndLayer)
        .layer(IdempotencyLayer::new(MemoryStore::new()));
    let _: Router = Router::new().route("/pay", post(async || "charged")).layer(stack);
}

#[tokio::test]
async fn a_service_whose_future_is_boxed_can_be_called_in_a_spawned_task() {
    type Boxed = Pin<Box<dyn Future<Output = Result<Response<Full<Bytes>>, Infallible>> + Send>>;
    async fn call() -> StatusCode {
        let boxed = |_: http::Request<Body<Full<Bytes>>>| -> Boxed { Box::pin(async { Ok(Response::default()) }) };
        let stack = ServiceBuilder::new().layer(RunToEndLayer).layer(IdempotencyLayer::new(MemoryStore::new()));
        let request = http::Request::post("/").header("idempotency-key", "k").body(Full::default()).unwrap();
        stack.service(service_fn(boxed)).oneshot(request).await.unwrap().status()
    }
    assert_eq!(tokio::spawn(call()).await.unwrap(), StatusCode::OK);
}

/// POSTs eight bytes whose number is not stated.
pub(crate) async fn send_chunked(server: &Server) -> Answer {
    let stream = TokioIo::new(TcpStream::connect(server.addr).await.unwrap());
    let (mut sender, connection) = http1::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let body = StreamBody::new(stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from("too long")))]));
    let request = http::Request::post("/pay").header("host", "a.example").header("x-tenant", "a");
    let request = request.header("idempotency-key", "\"chunked\"").body(body).unwrap();
    let (head, body) = sender.send_request(request).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Answer { status: head.status, headers: head.headers, body, trailers: None }
}
