//! The recipe that responds with 202 to a slow request, and offers a status route.

use std::io;

use axum::{Extension, body::Body, middleware::map_request, response::Response, routing::post};
use futures_util::stream;
use support::calls::until;
use tokio::time::sleep;
use tower_idempotency::{
    KeySource, MemoryStore, OnOutage,
    testing::{Fault, Faulty, Operation},
};

use super::{recipes::status::with_status, *};

type Layer = IdempotencyLayer<Arc<Faulty<MemoryStore>>>;

const LIMIT: Duration = Duration::from_secs(1);

fn unscoped() -> Layer {
    Layer::new(Arc::new(Faulty::new(MemoryStore::new())))
}

/// Returns the recipe around a handler that outlasts the limit, and the number of runs that have ended.
fn slow(layer: Layer) -> (Router, Runs) {
    let runs = Runs::default();
    let ended = runs.clone();
    let handler = post(async move || {
        sleep(5 * LIMIT).await;
        ended.count();
        StatusCode::CREATED
    });
    (with_status(Router::new().route("/", handler.clone()).route("/pay", handler), layer, LIMIT), runs)
}

async fn send(app: &Router, method: &str, path: &str, body: impl Into<Body>) -> Response {
    let request = Request::builder().method(method).uri(path).header(KEY.0, KEY.1).body(body.into());
    app.clone().layer(Extension(Scope::new("tenant"))).oneshot(request.unwrap()).await.unwrap()
}

#[tokio::test]
async fn slow_work_gets_202_and_only_its_caller_can_fetch_the_response() {
    let authenticate = map_request(async |request: Request<Body>| {
        let (mut head, body) = request.into_parts();
        head.extensions.insert(caller(&head).unwrap());
        Request::from_parts(head, body)
    });
    let shop = EchoShop::with(|routes| {
        with_status(routes, layer().scope(caller), Duration::from_millis(20)).layer(authenticate)
    })
    .await;
    let accepted = shop.post(&[KEY, HOLD], "").await;
    assert_eq!(accepted.status, 202);
    let ask =
        |caller| shop.send("GET", accepted.headers["location"].to_str().unwrap(), &[KEY, ("x-caller", caller)], "");
    shop.runs.reach(1).await;
    assert_eq!(ask("tenant").await.status, 202);
    shop.gate.notify_one();
    let done = until("the response", || async { Some(ask("tenant").await).filter(|it| it.status != 202) }).await;
    assert!(done.status == 201 && json(&done)["run"] == 1 && done.headers["cache-control"] == "no-store", "{done:?}");
    assert_eq!(ask("another").await.text(), "resend with the same key");
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_gets_202_only_if_its_work_has_started() {
    for (end, status, total) in [(Ok("{}"), 202, 1), (Err(io::Error::other("reset")), 400, 0)] {
        let (app, runs) = slow(unscoped().scope(caller));
        let upload = stream::once(async {
            sleep(3 * LIMIT).await;
            end
        });
        let response = send(&app, "POST", "/pay", Body::from_stream(upload)).await;
        sleep(60 * LIMIT).await;
        assert_eq!((response.status().as_u16(), runs.total()), (status, total));
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_record_gets_no_202() {
    for (on_outage, status, total) in [(OnOutage::Refuse, 503, 0), (OnOutage::Proceed, 201, 1)] {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        store.fail_all(Operation::Claim, Fault::HangBefore);
        let (app, runs) = slow(Layer::new(store).scope(caller).on_outage(on_outage));
        assert_eq!((send(&app, "POST", "/pay", "").await.status().as_u16(), runs.total()), (status, total));
    }
}

#[tokio::test(start_paused = true)]
async fn an_outer_idempotency_layer_gets_no_202_to_store() {
    let layer = unscoped().scope(caller);
    let (app, runs) = slow(layer.clone());
    assert_eq!((send(&app.layer(layer), "POST", "/pay", "").await.status().as_u16(), runs.total()), (201, 1));
}

#[tokio::test(start_paused = true)]
async fn the_layers_scope_function_still_rejects_a_caller() {
    let forbid = async |_| Err::<Scope, _>(Response::builder().status(403).body(String::new()).unwrap());
    let (app, _) = slow(unscoped().scope_async(forbid));
    assert_eq!(send(&app, "POST", "/pay", "").await.status(), 403);
}

#[tokio::test(start_paused = true)]
async fn a_layer_whose_scope_the_status_route_would_miss_runs_and_stores_nothing() {
    for layer in [unscoped(), unscoped().scope(|_| Some("user/7".into()))] {
        let (app, runs) = slow(layer);
        for _ in 0..2 {
            let response = send(&app, "POST", "/pay", "").await;
            assert!(response.status() == 500 && !response.headers().contains_key("idempotent-replayed"));
        }
        assert_eq!(runs.total(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_client_gets_no_status() {
    let (app, _) = slow(unscoped().scope(caller));
    let request = Request::get("/status").header(KEY.0, KEY.1).body(Body::empty());
    assert_eq!(app.oneshot(request.unwrap()).await.unwrap().status(), 401);
}

#[tokio::test(start_paused = true)]
async fn inside_nest_the_location_leads_to_the_response() {
    for path in ["/shops/7/pay?a=1", "/shops/7"] {
        let app = Router::new().nest("/shops/{shop}", slow(unscoped().scope(caller)).0);
        assert_eq!(send(&app, "POST", path, "").await.headers()["location"], "/shops/7/status");
        sleep(60 * LIMIT).await;
        assert_eq!(send(&app, "GET", "/shops/7/status", "").await.status(), 201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_the_status_route_would_not_read_gets_the_response_instead_of_202() {
    let (app, _) = slow(unscoped().scope(caller).key_source(KeySource::json("/id")));
    assert_eq!(send(&app, "POST", "/pay", r#"{"id":"order-7"}"#).await.status(), 201);
}
