//! The scope from an extractor or an async function.

use std::sync::Arc;

use actix_web::{
    FromRequest, HttpRequest,
    dev::{Payload, Service},
    http::header::{HeaderName, HeaderValue},
};
use futures_util::{FutureExt, TryFutureExt, future::LocalBoxFuture};
use tower_idempotency::{
    KeySource, Scope,
    store::{Filter, Inspect},
};

use crate::support::*;

/// Authenticates as [`User`] does, after the trouble that a header names. It holds its request, as many extractors do.
struct Troubled(User);

impl FromRequest for Troubled {
    type Error = Error;
    type Future = LocalBoxFuture<'static, Result<Self, Error>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        let request = request.clone();
        async move {
            match request.headers().get("x-trouble").map(HeaderValue::as_bytes) {
                Some(b"slow") => drop(request.app_data::<Data<Gate>>().unwrap().pass().await),
                Some(b"panic") => std::panic::resume_unwind(Box::new(())),
                _ => {}
            }
            User::extract(&request).await.map(Self)
        }
        .boxed_local()
    }
}

async fn records(store: &MemoryStore) -> usize {
    store.list(&Filter::default(), None, 100).await.unwrap().records.len()
}

async fn whose(attempt: Attempt, body: String) -> String {
    format!("{} {} {body}", attempt.scope().as_str(), attempt.number())
}

#[actix_web::test]
async fn a_refusal_is_the_error_of_the_application_and_leaves_no_record() {
    let store = Arc::new(MemoryStore::new());
    let layer = recommended(store.clone());
    let server = serve_with(true, move |app| {
        app.service(web::resource("/").to(whose).wrap(layer.clone()).wrap_fn(|request, inner| {
            inner.call(request).map_ok(|mut response| {
                let error = HeaderValue::try_from(response.response().error().unwrap().to_string()).unwrap();
                response.headers_mut().insert(HeaderName::from_static("x-error"), error);
                response
            })
        }));
    });
    // The second body is larger than the buffers of a socket.
    for body in [String::new(), "x".repeat(900_000)] {
        let refusal = server.post("/", KEY, &body).await;
        assert_eq!((refusal.status, &*refusal.body), (401, "log in again"));
        assert_eq!(refusal.values("x-error"), ["log in again"]);
    }
    assert_eq!(records(&store).await, 0);
}

#[actix_web::test]
async fn a_layer_around_it_does_not_store_the_refusal() {
    let (outer, inner) = (layer().scope(|_| Some(Scope::new("all"))), recommended(MemoryStore::new()));
    let server = serve(move |app| {
        app.service(web::resource("/").to(whose).wrap(inner.clone()).wrap(outer.clone()));
    });
    assert_eq!(server.pay().await.status, 401);
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "").await.body, "anna 1 ");
}

#[actix_web::test]
async fn a_slow_panicking_or_cancelled_extractor_holds_no_key() {
    let store = Arc::new(MemoryStore::new());
    let layer = recommended(store.clone()).max_runs(1).actix_scope_from(|Troubled(user): Troubled| user.0);
    let (server, slow) = (guarded(&layer, whose), format!("{KEY}{ANNA}x-trouble: slow\r\n"));
    let cancelled = server.begin("/", &slow, "").await;
    server.gate.reached().await;
    cancelled.disconnect().await;
    // One for each worker.
    for _ in 0..2 {
        assert_eq!(server.post("/", &format!("{KEY}{ANNA}x-trouble: panic\r\n"), "").await.status, 0);
    }
    let slow = server.begin("/", &slow, "").await;
    assert_eq!((records(&store).await, layer.drain(Duration::from_millis(1)).await), (0, 0));
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "").await.body, "anna 1 ");
    server.gate.open();
    assert_eq!(slow.response().await.replayed(), Some("anna 1 "));
}

#[actix_web::test]
async fn a_caller_whom_it_rejects_cannot_reach_the_handler_by_omitting_the_key() {
    let by_function = layer().scope_async(async |head| match head.headers.contains_key("authorization") {
        true => Ok(Scope::new("anna")),
        false => Err(http::Response::builder().status(401).body(String::new()).unwrap()),
    });
    for inner in [recommended(MemoryStore::new()), by_function] {
        let (inner, outer) = (inner.request_limit(1), layer().guard_keyless());
        let server = serve(move |app| {
            let echo = |path| web::resource(path).to(async |body: String| body).wrap(inner.clone());
            app.service(echo("/")).service(echo("/stacked").wrap(outer.clone()));
        });
        for path in ["/", "/stacked"] {
            assert_eq!(server.post(path, "", "10").await.status, 401, "{path}");
            assert_eq!(server.post(path, ANNA, "10").await.body, "10", "{path}");
        }
    }
}

#[actix_web::test]
async fn a_request_without_a_key_is_still_served_during_a_shutdown() {
    let layer = recommended(MemoryStore::new());
    let server = guarded(&layer, async || "served");
    assert_eq!(layer.actix_shutdown(PATIENCE).await, 0);
    assert_eq!(server.post("/", ANNA, "").await.body, "served");
    assert_eq!(server.post("/", "", "").await.status, 401);
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "").await.status, 503);
}

#[actix_web::test]
async fn it_scopes_keyless_requests() {
    let server = guarded(&recommended(MemoryStore::new()).guard_keyless(), whose);
    assert_eq!(server.post("/", "", "").await.body, "log in again");
    for _ in 0..2 {
        let response = server.post("/", ANNA, "10").await;
        assert_eq!((&*response.body, response.replayed()), ("anna 1 10", None));
    }
}

#[actix_web::test]
async fn a_key_in_the_body_belongs_to_its_caller() {
    let server = guarded(&recommended(MemoryStore::new()).key_source(KeySource::json("/id")), whose);
    let post = async |token: &str| server.post("/", &format!("authorization: {token}\r\n"), r#"{"id":"k"}"#).await;
    assert_eq!(post("anna.1").await.body, r#"anna 1 {"id":"k"}"#);
    assert_eq!(post("bert.1").await.body, r#"bert 1 {"id":"k"}"#);
    assert_eq!(post("anna.2").await.replayed(), Some(r#"anna 1 {"id":"k"}"#));
    assert_eq!(post("anna.expired").await.body, "log in again");
}

#[actix_web::test]
async fn an_async_scope_function_refuses_with_its_own_response() {
    let layer = layer().recommended().scope_async(async |head| match head.headers.get("authorization") {
        Some(token) => Ok(Scope::new(&token.to_str().unwrap()[..4])),
        None => Err(http::Response::builder().status(403).header("x-why", "guest").body("no".to_owned()).unwrap()),
    });
    let server = guarded(&layer, whose);
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "").await.body, "anna 1 ");
    let refusal = server.pay().await;
    assert_eq!((refusal.status, refusal.values("x-why"), &*refusal.body), (403, vec!["guest"], "no"));
}

#[actix_web::test]
async fn a_refusal_has_the_key_that_agentic_commerce_echoes() {
    let refusal =
        guarded(&layer().agentic_commerce(|_| None).recommended().actix_scope_from(|user: User| user.0), whose)
            .pay()
            .await;
    assert_eq!((refusal.status, refusal.values("idempotency-key")), (401, vec!["k"]));
}

#[actix_web::test]
async fn agentic_commerce_echoes_the_request_id_of_each_request() {
    let layer = layer().agentic_commerce(|_| None).actix_scope_from(|user: User| user.0);
    let server = guarded(&layer, async || HttpResponse::Created().insert_header(("request-id", "own")).finish());
    for (id, caller, body, status) in
        [("first", ANNA, "{}", 201), ("replay", ANNA, "{}", 201), ("other", ANNA, "[]", 422), ("guest", "", "{}", 401)]
    {
        let response = server.post("/", &format!("{KEY}{caller}request-id: {id}\r\n"), body).await;
        assert_eq!((response.status, response.values("request-id")), (status, vec![id]));
    }
    let replay = server.post("/", &format!("{KEY}{ANNA}"), "{}").await;
    assert_eq!((replay.status, replay.values("request-id")), (201, vec![]));

    assert_eq!(layer.actix_shutdown(PATIENCE).await, 0);
    let late = server.post("/", &format!("{KEY}{ANNA}request-id: late\r\n"), "{}").await;
    assert_eq!((late.status, late.values("request-id")), (503, vec!["late"]));
}

#[actix_web::test]
async fn one_key_in_two_scopes_stays_separate_in_every_operation_on_actix_web() {
    crate::two_scopes::stay_separate(MemoryStore::new(), |layer, work| {
        let server = guarded(&layer.actix_scope_from(|user: User| user.0), move |attempt| {
            work.clone().run(attempt).map_ok(web::Json).map_err(actix_web::error::ErrorServiceUnavailable)
        });
        async move |user: u32, key: &str| {
            let headers = format!("idempotency-key: {key}\r\nauthorization: {user}.token\r\n");
            server.post("/", &headers, "").await.body.parse().ok()
        }
    })
    .await;
}
