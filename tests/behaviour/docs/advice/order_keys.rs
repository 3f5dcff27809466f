//! The fingerprint of the checkout example, whose key comes from the order.

#[rustfmt::skip]
#[path = "../../../../examples/postgres/fingerprint.rs"]
mod printed;

use axum::{Router, body::Body, extract::Request, routing::post};
use tower::ServiceExt;
use tower_idempotency::{Fingerprint, Fingerprinter, IdempotencyLayer, KeySource, MemoryStore};

#[tokio::test]
async fn another_route_never_gets_a_payments_response_and_stored_payments_still_match() {
    let key = KeySource::json_fields(["/order", "/round"]);
    let layer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into())).key_source(key);
    let constant = Fingerprinter::custom(|_, _| Fingerprint::from_bytes([0; 32]));
    let requests = [
        (constant, "/v1/pay", (200, false)),
        (printed::path_only("/v1/pay"), "/v1/pay", (200, true)),
        (printed::path_only("/v1/pay"), "/v1/refund", (400, false)),
        (printed::path_only("/v1/pay"), "/outlet/pay", (400, false)),
    ];
    for (card, (fingerprinter, path, expected)) in requests.into_iter().enumerate() {
        let routes =
            Router::new().route("/{action}", post(async || ())).layer(layer.clone().fingerprint(fingerprinter));
        let request = Request::post(path).body(Body::from(format!(r#"{{"order":"a","round":1,"card":{card}}}"#)));
        let response = Router::new().nest("/{shop}", routes).oneshot(request.unwrap()).await.unwrap();
        assert_eq!((response.status().as_u16(), response.headers().contains_key("idempotent-replayed")), expected);
    }
}
