//! `rejection_response` also formats the rejections of the crate's extractors, and that of a wrongly stacked layer.

use axum::{body::Body as AxumBody, middleware::map_response, response::Response as AxumResponse};
use support::prelude::*;
use tower_http::compression::CompressionLayer;
use tower_idempotency::{Rejection, Unguarded};

const KEY: &[(&str, &str)] = &[("idempotency-key", "k")];

fn own_format(rejection: &Rejection, response: &mut Response<Bytes>) {
    if *rejection == Rejection::KeyMissing {
        *response.status_mut() = StatusCode::PRECONDITION_REQUIRED;
    }
    response.headers_mut().append("x-formatted", HeaderValue::from_static("yes"));
    *response.body_mut() = format!("our {}", rejection.name()).into();
}

fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into()))
}

fn needs_attempt() -> Router {
    Router::new().route("/", post(async |_: Attempt| "done"))
}

async fn send(app: &Router, headers: &[(&str, &str)]) -> Answer {
    let mut request = Request::post("/");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let (head, body) = app.clone().oneshot(request.body(AxumBody::empty()).unwrap()).await.unwrap().into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    Answer { status: head.status, headers: head.headers, body, trailers: None }
}

#[track_caller]
fn assert_formatted_once(answer: &Answer, status: u16, name: &str) {
    assert_eq!((answer.status.as_u16(), answer.text()), (status, &*format!("our {name}")));
    assert_eq!(answer.headers.get_all("x-formatted").iter().count(), 1);
    assert_eq!(answer.headers["content-length"], answer.body.len().to_string());
}

#[tokio::test]
async fn a_missing_key_has_one_format_whether_the_layer_or_the_extractor_notices_it() {
    let layer = layer().resumable().rejection_response(own_format);
    let by_layer = send(&needs_attempt().route_layer(layer.clone().require_key()), &[]).await;
    let by_extractor = send(&needs_attempt().route_layer(layer), &[]).await;
    assert_formatted_once(&by_extractor, 428, "key-missing");
    assert_eq!(by_extractor, by_layer);
}

#[tokio::test]
async fn a_key_in_a_header_that_the_layer_does_not_read_gets_the_format() {
    let layer = layer().key_headers([HeaderName::from_static("x-other")]).rejection_response(own_format);
    assert_formatted_once(&send(&needs_attempt().route_layer(layer), KEY).await, 500, "refused");
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_missing_transaction_gets_the_format_and_is_not_stored() {
    let layer = layer().rejection_response(own_format);
    let app = Router::new().route("/", post(async |_: tower_idempotency::SqliteTransaction| "done"));
    let app = app.route_layer(layer.clone());
    for headers in [KEY, &[]] {
        assert_formatted_once(&send(&app, headers).await, 500, "refused");
    }
    assert_eq!(send(&needs_attempt().route_layer(layer), KEY).await.text(), "done");
}

#[tokio::test]
async fn a_resumable_layer_inside_a_plain_one_rejects_in_the_format_that_either_has() {
    let unformatted = layer();
    let formatted = unformatted.clone().rejection_response(own_format);
    for (inner, outer) in [(&formatted, &unformatted), (&unformatted, &formatted), (&formatted, &formatted)] {
        let app = needs_attempt().route_layer(inner.clone().resumable()).route_layer(outer.clone());
        assert_formatted_once(&send(&app, KEY).await, 500, "refused");
    }
}

#[tokio::test]
async fn a_function_that_keeps_the_body_keeps_the_problem_type() {
    let seen = Runs::default();
    let counted = seen.clone();
    let layer = layer().key_headers([HeaderName::from_static("x-other")]);
    let app = needs_attempt().route_layer(layer.rejection_response(move |_, _| _ = counted.count()));
    assert_eq!(send(&app, KEY).await.problem(), "unguarded");
    assert_eq!(send(&app, &[]).await.problem(), "key-missing");
    assert_eq!(seen.total(), 2);
}

#[tokio::test]
async fn the_headers_of_inner_middleware_stay_except_for_its_compression() {
    let tag = async |response: AxumResponse| ([("x-inner", "1")], response);
    let app = needs_attempt().route_layer(map_response(tag)).route_layer(CompressionLayer::new());
    let answer = send(&app.route_layer(layer().rejection_response(own_format)), &[("accept-encoding", "gzip")]).await;
    assert_formatted_once(&answer, 428, "key-missing");
    assert!(answer.headers.contains_key("x-inner") && !answer.headers.contains_key("content-encoding"));
}

#[tokio::test]
async fn a_rejection_to_which_the_handler_has_given_its_own_status_is_left_alone() {
    let handler = async |attempt: Result<Attempt, Unguarded>| (StatusCode::FORBIDDEN, attempt.unwrap_err());
    let app = Router::new().route("/", post(handler)).route_layer(layer().rejection_response(own_format));
    let answer = send(&app, &[]).await;
    assert_eq!((answer.status.as_u16(), answer.headers.contains_key("x-formatted")), (403, false));
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_key_is_still_neither_buffered_nor_kept_running() {
    let ended = Runs::default();
    let counted = ended.clone();
    let handler = async move |body: AxumBody| {
        let size = body.collect().await.unwrap().to_bytes().len();
        sleep(Duration::from_secs(5)).await;
        counted.count();
        size.to_string()
    };
    let layer = layer().request_limit(4).rejection_response(own_format);
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    let upload = || app.clone().oneshot(Request::post("/").body(AxumBody::from("a large upload")).unwrap());
    timeout(Duration::from_secs(1), upload()).await.unwrap_err();
    assert_eq!(upload().await.unwrap().collect().await.unwrap().to_bytes(), "14");
    assert_eq!(ended.total(), 1);
}
