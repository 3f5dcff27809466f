//! `rejection_response` also formats the rejections of the crate's extractors, and that of a wrongly stacked layer.

use actix_web::{
    dev::ServiceRequest,
    middleware::{Next, from_fn},
};
use tower_idempotency::{Rejection, SqliteTransaction};

use crate::support::*;

fn formatting(layer: IdempotencyLayer<MemoryStore>) -> IdempotencyLayer<MemoryStore> {
    layer.rejection_response(|rejection, response| {
        if *rejection == Rejection::KeyMissing {
            *response.status_mut() = 428.try_into().unwrap();
        }
        response.headers_mut().append("x-formatted", "yes".parse().unwrap());
        *response.body_mut() = format!("our {}", rejection.name()).into();
    })
}

#[track_caller]
fn assert_formatted_once(response: &Response, status: u16, body: &str) {
    assert_eq!((response.status, &*response.body, response.values("x-formatted")), (status, body, vec!["yes"]));
}

#[actix_web::test]
async fn a_missing_key_gets_the_format_and_its_status() {
    let server = guarded(&formatting(layer()), async |_: Attempt| "done");
    assert_formatted_once(&server.post("/", "", "").await, 428, "our key-missing");
}

#[actix_web::test]
async fn a_missing_transaction_gets_the_format_and_is_not_stored() {
    let server = guarded(&formatting(layer()), async |_: SqliteTransaction| "done");
    for headers in [KEY, KEY, ""] {
        assert_formatted_once(&server.post("/", headers, "").await, 500, "our refused");
    }
}

#[actix_web::test]
async fn stacked_layers_reject_in_the_format_that_either_has() {
    let unformatted = layer().scope(|_| Some("tenant".into()));
    let formatted = formatting(unformatted.clone());
    for (inner, outer) in [(&formatted, &unformatted), (&unformatted, &formatted), (&formatted, &formatted)] {
        let inner = inner.clone().resumable();
        let outer = outer.clone();
        let server = serve(move |app| {
            app.service(web::resource("/").to(async |_: Attempt| "done").wrap(inner.clone()).wrap(outer.clone()));
        });
        assert_formatted_once(&server.post("/", KEY, "").await, 500, "our refused");
        assert_formatted_once(&server.post("/", "", "").await, 428, "our key-missing");
    }
}

#[actix_web::test]
async fn the_extractor_of_inner_middleware_gets_the_format() {
    let server = serve(|app| {
        let inner = from_fn(async |_: Attempt, request: ServiceRequest, next: Next<_>| next.call(request).await);
        app.service(web::resource("/").to(async || "done").wrap(inner).wrap(formatting(layer())));
    });
    assert_formatted_once(&server.post("/", "", "").await, 428, "our key-missing");
}

#[actix_web::test]
async fn the_scope_function_is_still_not_called_for_a_request_without_a_key() {
    let layer = formatting(layer()).actix_scope(|_| panic!("the caller is anonymous"));
    assert_eq!(guarded(&layer, async || "welcome").post("/", "", "").await.body, "welcome");
}
