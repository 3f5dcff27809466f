//! The layer combined with other layers: sharing, nesting, rewritten requests and compression.

use axum::{
    extract::Request,
    middleware::{Next, from_fn, map_request},
    response::IntoResponse,
};
use support::prelude::*;
use tower::ServiceBuilder;
use tower_http::limit::RequestBodyLimitLayer;

/// Routes `path` to a handler that tells the number of its run.
fn route(path: &str, name: &'static str, runs: &Runs) -> Router {
    let runs = runs.clone();
    Router::new().route(path, post(async move || (StatusCode::CREATED, format!("{name} {}", runs.count()))))
}

#[tokio::test(flavor = "multi_thread")]
async fn nested_routes_never_get_each_others_response() {
    for http in Http::each() {
        let runs = Runs::default();
        let layer = IdempotencyLayer::new(fresh_store());
        let nest = |eu: Router, us: Router| Router::new().nest("/eu", eu).nest("/us", us);
        let routes = || [route("/pay", "eu", &runs), route("/pay", "us", &runs)];
        let [eu, us] = routes();
        let inside = nest(eu.layer(layer.clone()), us.layer(layer.clone()));
        let [eu, us] = routes();
        let outside = nest(eu, us).layer(layer.clone());
        let [eu, us] = routes();
        let around = layer.layer(nest(eu, us));
        let mut total = 0;
        for (key, server) in [("a", serve(inside).await), ("b", serve(outside).await), ("c", serve(around).await)] {
            let eu = http.post(&server, "/eu/pay", key, "").await;
            let us = http.post(&server, "/us/pay", key, "").await;
            let retry = http.post(&server, "/eu/pay", key, "").await;
            total += 1;
            assert_eq!((&eu.body[..], us.problem().as_str()), (format!("eu {total}").as_bytes(), "key-reused"));
            assert!(retry.is_replay() && retry.body == eu.body, "{key}");
        }
        assert_eq!(runs.total(), total);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_inner_layer_may_rewrite_uri_headers_and_body_and_strip_the_key() {
    for http in Http::each() {
        let runs = Runs::default();
        let rewrite = |request: Request| async move {
            let (mut head, _) = request.into_parts();
            head.uri = "/rewritten?by=layer".parse().unwrap();
            head.headers.clear();
            head.extensions.remove::<Attempt>();
            Request::from_parts(head, axum::body::Body::from("rewritten"))
        };
        let store = fresh_store();
        let layer = IdempotencyLayer::new(store.clone());
        let app = route("/pay", "run", &runs).layer(map_request(rewrite)).layer(layer.clone());
        let server = serve(app).await;
        twice(|| http.post(&server, "/pay", "k", "{}")).await;
        assert_eq!(http.post(&server, "/pay", "k", "[]").await.problem(), "key-reused");
        assert_eq!((runs.total(), store.len().await), (1, 1));
    }
}

/// What a client that understands gzip reads.
fn decoded(answer: &Answer) -> Vec<u8> {
    use std::io::Read;

    let codings: Vec<_> = answer.headers.get_all("content-encoding").iter().collect();
    match codings[..] {
        [] => answer.body.to_vec(),
        [coding] => {
            assert_eq!(coding, "gzip");
            let mut body = Vec::new();
            flate2::read::GzDecoder::new(&answer.body[..]).read_to_end(&mut body).unwrap();
            body
        }
        _ => panic!("coded twice: {answer:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compression_outside_codes_once_and_inside_not_at_all() {
    use tower_http::compression::CompressionLayer;

    for http in Http::each() {
        let layer = || IdempotencyLayer::new(fresh_store());
        let text = "a body that is worth it ".repeat(100);
        let body = text.clone();
        let router = Router::new().route("/pay", post(async move || body));
        let outside = router.clone().layer(layer()).layer(CompressionLayer::new());
        let inside = router.layer(CompressionLayer::new()).layer(layer());
        for (server, is_outside) in [(serve(outside).await, true), (serve(inside).await, false)] {
            for (key, codings) in [("a", ["gzip", "identity"]), ("b", ["identity", "gzip"]), ("c", ["gzip", "gzip"])] {
                for (nr, coding) in codings.into_iter().enumerate() {
                    let request = keyed(&server, "/pay", key).header("accept-encoding", coding);
                    let answer = http.send(request.body(Full::default()).unwrap()).await.unwrap();
                    assert_eq!(answer.is_replay(), nr == 1);
                    assert_eq!(decoded(&answer), text.as_bytes());
                    let coded = answer.headers.contains_key("content-encoding");
                    assert_eq!(
                        coded,
                        is_outside && coding == "gzip",
                        "outside: {is_outside}, {codings:?}, answer {nr}"
                    );
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_outer_layer_refuses_is_not_recorded() {
    for http in Http::each() {
        let (store, runs) = (fresh_store(), Runs::default());
        let layer = IdempotencyLayer::new(store.clone());
        let authenticate = from_fn(async |request: Request, next: Next| {
            if request.headers().contains_key("authorization") {
                next.run(request).await
            } else {
                StatusCode::UNAUTHORIZED.into_response()
            }
        });
        let app =
            route("/pay", "run", &runs).layer(layer.clone()).layer(RequestBodyLimitLayer::new(4)).layer(authenticate);
        let server = serve(app).await;
        assert_eq!(http.post(&server, "/pay", "k", "{}").await.status, StatusCode::UNAUTHORIZED);
        let send = async |body: &'static str| {
            let request = keyed(&server, "/pay", "k").header("authorization", "a");
            http.send(request.body(Full::from(body)).unwrap()).await.unwrap()
        };
        assert_eq!(send("too long").await.status, StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!((runs.total(), store.len().await), (0, 0));
        assert_eq!(send("{}").await.body, "run 1");
        assert_eq!(http.post(&server, "/pay", "k", "{}").await.status, StatusCode::UNAUTHORIZED, "not the answer");
        assert!(send("{}").await.is_replay());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_framework_is_needed_and_a_store_may_be_a_trait_object() {
    let echo = service_fn(async |_: http::Request<Body<Incoming>>| {
        Ok::<_, Infallible>(Response::new(Full::<Bytes>::from("no framework")))
    });
    let store = fresh_store();
    let (shared, boxed): (Arc<dyn Store>, Box<dyn Store>) = (Arc::new(store.clone()), Box::new(store.clone()));
    let servers = [
        serve(ServiceBuilder::new().layer(IdempotencyLayer::new(store)).service(echo)).await,
        serve(IdempotencyLayer::new(shared).layer(echo)).await,
        serve(IdempotencyLayer::new(boxed).layer(echo)).await,
    ];
    for http in Http::each() {
        for (nr, server) in servers.iter().enumerate() {
            let answer = http.post(server, "/", &format!("{:?}", http.version), "").await;
            assert_eq!((answer.text(), answer.is_replay()), ("no framework", nr > 0), "one store behind all");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_layer_twice_in_one_stack_runs_the_handler_once() {
    for http in Http::each() {
        let (store, runs) = (fresh_store(), Runs::default());
        let layer = IdempotencyLayer::new(store.clone()).wait(PATIENCE);
        let nested = Router::new().nest("/v1", route("/pay", "run", &runs).layer(layer.clone()));
        let server = serve(nested.layer(layer)).await;
        twice(|| http.post(&server, "/v1/pay", "k", "{}")).await;
        assert_eq!((runs.total(), store.len().await), (1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_inner_layer_of_ours_refuses_is_not_recorded_by_an_outer_one() {
    for http in Http::each() {
        let (charges, store) = (Charges::held(), fresh_store());
        let app = pay(&charges, &IdempotencyLayer::new(fresh_store()));
        let one = serve(app.clone()).await;
        let two = serve(app.layer(IdempotencyLayer::new(store.clone()))).await;
        let first = charges.begin(http.pay(&one, "k")).await;
        assert_eq!(http.pay(&two, "k").await.problem(), "in-flight");
        assert_eq!(first.end().await.status, StatusCode::CREATED);
        assert_eq!(store.len().await, 0, "a refusal is not the answer of the key");
        assert_eq!(http.pay(&two, "k").await.status, StatusCode::CREATED);
        assert_eq!(charges.runs.total(), 1);
    }
}

#[test]
fn the_service_gives_access_to_its_inner_service() {
    let mut service = IdempotencyLayer::new(MemoryStore::new()).layer(vec!["inner"]);
    assert_eq!(service.get_ref(), &["inner"]);
    service.get_mut().push("changed");
    assert_eq!(service.into_inner(), ["inner", "changed"]);
}
