//! The scope from an async function or an extractor.

use std::{convert::Infallible, future::pending, task::Poll};

use axum::{
    Extension,
    body::Body,
    extract::FromRequestParts,
    middleware::{Next, from_fn},
    response::Response,
    routing::any,
};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use http::{Method, Request, request::Parts};
use support::sockets::{Http, keyed, serve};
use tower_http::catch_panic::CatchPanicLayer;
use tower_idempotency::{
    KeySource, KeyStatus, RunToEndLayer, Scope,
    testing::{Faulty, Operation},
};

use super::app::*;

type Watched = Arc<Faulty<MemoryStore>>;

fn watched() -> (Watched, IdempotencyLayer<Watched>) {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    (store.clone(), recommended(IdempotencyLayer::new(store), &Sessions::default()))
}

#[tokio::test]
async fn a_refusal_is_the_response_of_the_application_and_touches_no_record() {
    let (store, layer) = watched();
    let server = serve(responding(layer, false)).await;
    for http in Http::each() {
        let request = keyed(&server, "/", "201").header("authorization", "anna.expired");
        let answer = http.send(request.body(vec![b' '; 20_000].into()).unwrap()).await.unwrap();
        assert_eq!((answer.status.as_u16(), answer.text()), (401, "log in again"));
        assert_eq!(answer.headers["www-authenticate"], "Shop");
    }
    assert_eq!(store.calls(Operation::Claim), 0);
}

#[tokio::test]
async fn the_function_runs_before_the_body_is_read() {
    let checks = Runs::default();
    let (own, seen) = (checks.clone(), checks.clone());
    let layer = in_memory().scope_async(async move |_| Ok::<_, Response>(Scope::new(own.count().to_string())));
    let body = stream::poll_fn(move |_| {
        assert_eq!(seen.total(), 1);
        Poll::Ready(None::<Result<Bytes, Infallible>>)
    });
    let request = request("anna.1").header("idempotency-key", "201").body(Body::from_stream(body)).unwrap();
    assert_eq!(send(&responding(layer, false), request).await.status, 201);
}

#[tokio::test]
async fn a_lost_permission_stops_replays() {
    let checks = Runs::default();
    let layer = in_memory().scope_async(async move |_| match checks.count() {
        2 => Err(StatusCode::FORBIDDEN.into_response()),
        _ => Ok(Scope::new("anna")),
    });
    let app = responding(layer, false);
    for expected in [(201, false), (403, false), (201, true)] {
        assert_eq!(pay(&app, "201").await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_function_that_panics_hangs_or_finds_nobody_leaves_nothing_behind() {
    let ((store, layer), checks) = (watched(), Runs::default());
    let layer = layer.scope_async(async move |_| match checks.count() {
        1 => std::panic::resume_unwind(Box::new(())),
        2 => pending().await,
        3 => Ok(Scope::new("")),
        _ => Ok::<_, Response>(Scope::new("anna")),
    });
    let app = responding(layer.clone(), false).layer(CatchPanicLayer::new());
    assert_eq!(pay(&app, "201").await, (500, false));
    tokio::time::timeout(Duration::from_secs(100), pay(&app, "201")).await.unwrap_err();
    assert_eq!(pay(&app, "201").await, (401, false));
    assert_eq!((store.calls(Operation::Claim), layer.drain(Duration::ZERO).await), (0, 0));
    assert_eq!(pay(&app, "201").await, (201, false));
}

#[tokio::test]
async fn a_status_is_found_under_the_text_of_the_id() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).scope_from((), |Extension(id): Extension<u64>| id);
    pay(&responding(layer.clone(), false).layer(Extension(7_u64)), "201").await;
    assert!(matches!(layer.status(&id("7", "201")).await, Ok(KeyStatus::Completed(_))));
    assert!(matches!(layer.status(&id("8", "201")).await, Ok(KeyStatus::Unknown)));
}

#[tokio::test]
async fn it_scopes_keyless_requests_and_keys_in_the_body() {
    for layer in [in_memory().guard_keyless(), in_memory().key_source(KeySource::json("/item"))] {
        let handler = async |attempt: Attempt| attempt.scope().as_str().to_owned();
        let app = Router::new().route("/", post(handler)).route_layer(layer);
        for (token, text) in [("anna.1", "anna"), ("bert.1", "bert"), ("anna.expired", "log in again")] {
            assert_eq!(send(&app, request(token).body(ORDER.into()).unwrap()).await.text(), text);
        }
    }
}

#[tokio::test]
async fn a_caller_whom_it_rejects_cannot_reach_the_handler_by_omitting_the_key() {
    let (store, layer) = watched();
    let rejecting = layer.clone().scope_async(async |_| Err(StatusCode::UNAUTHORIZED.into_response()));
    let keyless_outer = IdempotencyLayer::new(MemoryStore::new()).guard_keyless();
    let runs = Runs::default();
    let counted = runs.clone();
    let routes = Router::new().route("/", any(async move || counted.count().to_string()));
    for (name, app) in [
        ("an extractor", routes.clone().route_layer(layer.clone())),
        ("an async function", routes.clone().route_layer(rejecting)),
        ("resumable", routes.clone().route_layer(layer.clone().resumable().without_search())),
        ("within a layer that makes up a key", routes.route_layer(layer).layer(keyless_outer)),
    ] {
        for method in [Method::POST, Method::PATCH] {
            let answer = send(&app, request("anna.expired").method(method).body(ORDER.into()).unwrap()).await;
            assert_eq!((answer.status.as_u16(), runs.total()), (401, 0), "{name}");
        }
    }
    assert_eq!(store.calls(Operation::Claim), 0);
}

#[tokio::test]
async fn a_request_without_a_key_that_it_accepts_is_neither_buffered_nor_recorded() {
    let (store, layer) = watched();
    let handler = async |body: Body| body.into_data_stream().next().await.unwrap().unwrap();
    let app = Router::new().route("/", post(handler)).route_layer(layer.request_limit(1));
    let endless = stream::iter([Ok::<_, Infallible>("start")]).chain(stream::pending());
    assert_eq!(send(&app, request("anna.1").body(Body::from_stream(endless)).unwrap()).await.text(), "start");
    assert_eq!(store.calls(Operation::Claim), 0);
}

#[tokio::test]
async fn a_method_or_a_path_that_is_not_guarded_passes_without_it() {
    let app = Router::new().fallback(async || "public").layer(in_memory().grpc());
    for (method, path) in [(Method::GET, "/"), (Method::PUT, "/"), (Method::POST, "/grpc.health.v1.Health/Check")] {
        let request = request("nobody.expired").method(method).uri(path).body(Body::empty()).unwrap();
        assert_eq!(send(&app, request).await.text(), "public");
    }
}

#[tokio::test(start_paused = true)]
async fn middleware_outlives_a_disconnect_if_only_an_inner_layer_finds_a_key() {
    let finished = Runs::default();
    let counted = finished.clone();
    let middleware = from_fn(move |request: Request<Body>, next: Next| {
        let counted = counted.clone();
        next.run(request).inspect(move |_| _ = counted.count())
    });
    let inner = IdempotencyLayer::new(MemoryStore::new()).key_headers([http::header::ETAG]);
    let routes = Router::new().route("/", post(async || tokio::time::sleep(Duration::from_secs(2)).await));
    let app = routes.layer(inner.clone()).layer(in_memory()).layer(middleware).layer(RunToEndLayer);
    let sent = send(&app, request("anna.1").header("etag", "k").body(Body::empty()).unwrap());
    tokio::time::timeout(Duration::from_secs(1), sent).await.unwrap_err();
    assert_eq!(inner.drain(PATIENCE).await, 0);
    eventually(|| finished.total() == 1).await;
}

#[tokio::test]
async fn the_handler_sees_what_the_extractor_has_cached_and_what_it_has_taken() {
    struct Greedy;
    impl FromRequestParts<()> for Greedy {
        type Rejection = Infallible;

        async fn from_request_parts(head: &mut Parts, _: &()) -> Result<Self, Infallible> {
            head.headers.remove("authorization");
            head.extensions.insert("cached");
            Ok(Self)
        }
    }
    let handler = async |Extension(cached): Extension<&'static str>, headers: http::HeaderMap| {
        assert_eq!((cached, headers.contains_key("authorization")), ("cached", true));
    };
    let app = Router::new().route("/", post(handler)).route_layer(in_memory().scope_from((), |_: Greedy| "anna"));
    assert_eq!(pay(&app, "k").await, (200, false));
}

#[tokio::test]
async fn a_layer_around_it_does_not_store_its_refusal() {
    let outer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("all".into()));
    let app = responding(in_memory(), false).layer(outer);
    assert_eq!(order(&app, "201", "anna.expired", ORDER).await, (401, false));
    assert_eq!(pay(&app, "201").await, (201, false));
}
