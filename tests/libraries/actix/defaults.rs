//! `IdempotencyLayer::new` without further options. `bodies.rs` has the broken bodies.

use std::sync::Arc;

use actix_web::{
    App, Error, HttpRequest,
    body::MessageBody,
    dev::{ServiceRequest, ServiceResponse},
    error::ErrorUnauthorized,
    middleware::{Compress, Next, from_fn},
    test::{self, TestRequest},
};
use tokio::time::{Instant, sleep};
use tower_idempotency::testing::Faulty;

use crate::{support::*, two_instances::disconnect};

const SECOND: Duration = Duration::from_secs(1);

fn payment() -> TestRequest {
    TestRequest::post().insert_header(("idempotency-key", "k"))
}

#[actix_web::test]
async fn after_a_panic_on_actix_web_the_retry_is_blocked() {
    let server = guarded(&layer(), async |gate: Data<Gate>| {
        assert!(gate.count() > 1, "the first run panics");
        "ran again"
    });
    assert_eq!(server.pay().await.status, 0);
    server.pay().await.assert_blocked();
}

#[actix_web::test]
async fn after_its_run_timeout_a_request_does_not_run_again() {
    let server = guarded(&layer().run_timeout(Duration::from_millis(20)), gated);
    assert_eq!(server.pay().await.status, 503);
    server.gate.open();
    server.pay().await.assert_in_doubt();
}

#[actix_web::test]
async fn after_a_crash_on_actix_web_the_retry_is_blocked_with_retry_after_and_later_without() {
    tokio::time::pause();
    let store = Arc::new(MemoryStore::new());
    let link = Arc::new(Faulty::new(Arc::clone(&store)));
    let gate = Data::new(Gate::default());
    let routes = || App::new().app_data(gate.clone()).default_service(web::to(gated));
    let crashed = test::init_service(routes().wrap(IdempotencyLayer::new(Arc::clone(&link)))).await;
    let other = test::init_service(routes().wrap(IdempotencyLayer::new(store))).await;
    tokio::select! {
        _ = payment().send_request(&crashed) => panic!("the gate is closed"),
        () = gate.reached() => disconnect(&link),
    }
    for (pause, kind, has_retry_after) in
        [(0, "in-flight", true), (40, "outcome-unknown", true), (120, "outcome-unknown", false)]
    {
        sleep(pause * SECOND).await;
        let retry = tokio::time::timeout(PATIENCE, payment().send_request(&other)).await.expect("it does not run");
        assert_eq!((retry.status().as_u16(), retry.headers().contains_key("retry-after")), (409, has_retry_after));
        assert!(String::from_utf8_lossy(&test::read_body(retry).await).contains(kind), "{kind}");
    }
}

#[actix_web::test]
async fn a_401_of_an_extractor_or_of_inner_middleware_is_not_stored() {
    let layer = layer();
    let server = serve(move |app| {
        let check =
            from_fn(async |request: ServiceRequest, next: Next<_>| match request.headers().get("authorization") {
                Some(_) => next.call(request).await,
                None => Err(ErrorUnauthorized("no token")),
            });
        let handler = async |_: User, attempt: Attempt| format!("attempt {}", attempt.number());
        app.service(web::resource("/").to(handler).wrap(check).wrap(layer.clone()));
    });
    assert_eq!(server.pay().await.body, "no token");
    assert_eq!(server.post("/", &format!("{KEY}authorization: anna.expired\r\n"), "").await.body, "log in again");
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "").await.body, "attempt 1");
}

#[actix_web::test]
async fn a_retry_with_reordered_json_is_replayed() {
    let server = guarded(&layer(), gated);
    server.gate.open();
    let headers = format!("{KEY}content-type: application/json\r\n");
    assert_eq!(server.post("/", &headers, r#"{"amount":5,"item":7}"#).await.body, "run 1");
    assert_eq!(server.post("/", &headers, r#"{ "item": 7, "amount": 5 }"#).await.replayed(), Some("run 1"));
    assert!(server.post("/", &headers, r#"{"amount":7,"item":5}"#).await.body.contains("key-reused"));
}

#[actix_web::test]
async fn without_a_scope_another_tenant_or_domain_gets_no_replay_on_actix_web() {
    let app = test::init_service(App::new().default_service(web::to(HttpResponse::Created)).wrap(layer())).await;
    for (domain, tenant, status, is_replay) in [
        ("a.example", "1", 201, false),
        ("a.example", "2", 400, false),
        ("b.example", "1", 400, false),
        ("a.example", "1", 201, true),
    ] {
        let request = payment().insert_header(("host", domain)).insert_header(("x-org-id", tenant));
        let response = request.send_request(&app).await;
        let found = (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"));
        assert_eq!(found, (status, is_replay), "{domain}, {tenant}");
    }
}

#[actix_web::test]
async fn inner_compress_leaves_a_guarded_response_readable_for_every_retry() {
    let layer = layer();
    let server = serve(move |app| {
        let accepted = async |request: HttpRequest| {
            request.headers().get("accept-encoding").unwrap().to_str().unwrap().repeat(1000)
        };
        app.service(web::scope("").route("/", web::to(accepted)).wrap(Compress::default()).wrap(layer.clone()));
    });
    let gzip = "accept-encoding: gzip\r\n";
    assert_eq!(server.post("/", gzip, "").await.values("content-encoding"), ["gzip"], "without a key");
    let text = "identity".repeat(1000);
    assert_eq!(server.post("/", &format!("{KEY}{gzip}"), "").await.body, text);
    assert_eq!(server.pay().await.replayed(), Some(&*text));
}

#[actix_web::test]
async fn middleware_may_keep_a_clone_of_a_routed_request() {
    async fn audit<B: MessageBody>(request: ServiceRequest, next: Next<B>) -> Result<ServiceResponse<B>, Error> {
        let kept = request.request().clone();
        let response = next.call(request).await;
        drop(kept);
        response
    }
    let order = async || "ordered";
    let app = App::new()
        .service(web::resource("/resource").to(order).wrap(layer()).wrap(from_fn(audit)))
        .route("/route", web::to(order).wrap(layer()).wrap(from_fn(audit)))
        .default_service(web::to(order).wrap(layer()).wrap(from_fn(audit)));
    let app = test::init_service(app).await;
    for path in ["/resource", "/route", "/default"] {
        for is_replay in [false, true] {
            let response = payment().uri(path).insert_header(("accept-encoding", "gzip")).send_request(&app).await;
            let found = (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"));
            assert_eq!(found, (200, is_replay), "{path}");
        }
    }
}

#[actix_web::test]
async fn a_slow_body_on_actix_web_streams_after_5_s_and_is_replayed() {
    tokio::time::pause();
    let gate = Data::new(Gate::default());
    let export = async |gate: Data<Gate>| {
        let pieces = stream::iter(["first, ".to_owned()]).chain(stream::once(gated(gate)));
        HttpResponse::Ok().streaming(pieces.map(|piece| io::Result::Ok(Bytes::from(piece))))
    };
    let app =
        test::init_service(App::new().app_data(gate.clone()).default_service(web::to(export)).wrap(layer())).await;
    let start = Instant::now();
    let first = payment().send_request(&app).await;
    assert_eq!(start.elapsed().as_secs(), 5);
    gate.open();
    assert_eq!(test::read_body(first).await, "first, run 1");
    let retry = payment().send_request(&app).await;
    assert!(retry.headers().contains_key("idempotent-replayed"));
    assert_eq!(test::read_body(retry).await, "first, run 1");
}
