//! Which responses a layer without options stores, and what it stores of them.

use http::HeaderMap;
use support::charges::post_to;

use crate::engine::harness::*;

fn new() -> IdempotencyLayer<Fresh> {
    IdempotencyLayer::new(fresh_store()).store_timeout(PATIENCE)
}

/// A layer that runs requests at most once has no steps. This option changes no rule for responses.
fn with_steps() -> IdempotencyLayer<Fresh> {
    new().on_abandoned(OnAbandoned::Rerun)
}

#[tokio::test]
async fn a_401_is_not_stored_so_a_retry_with_a_new_token_runs() {
    for layer in [new(), new().scope(|_| Some("anna".into()))] {
        let order = async |headers: HeaderMap| status(if headers["authorization"] == "new" { 201 } else { 401 });
        let app = Router::new().route("/pay", post(order)).layer(layer);
        assert_eq!(post_to(&app, &[("authorization", "expired")], "").await.status, 401);
        let (first, _) = twice(async || post_to(&app, &[("authorization", "new")], "").await).await;
        assert_eq!(first.status, 201);
    }
}

#[tokio::test]
async fn a_401_after_a_step_is_stored_but_a_500_is_not() {
    for (code, runs) in [(401, 1), (500, 2)] {
        let rows = Runs::default();
        let own = rows.clone();
        let order = async move |attempt: Attempt| {
            step(&attempt, "charge", &Runs::default()).await.unwrap();
            own.count();
            status(code)
        };
        assert_eq!((send(&with_steps(), order).await, rows.total()), ([code; 2], runs));
    }
}

#[tokio::test]
async fn sold_out_is_not_stored_over_the_charge_of_an_earlier_attempt() {
    let charges = Runs::default();
    let own = charges.clone();
    let order = async move |attempt: Attempt| {
        if attempt.number() == 2 {
            return (StatusCode::CONFLICT, "sold out");
        }
        step(&attempt, "charge", &own).await.unwrap();
        (status(if attempt.is_rerun() { 201 } else { 503 }), "")
    };
    assert_eq!((send(&with_steps(), order).await, charges.total()), ([503, 503, 201], 1));
}

#[tokio::test]
async fn a_step_whose_key_the_gateway_may_have_forgotten_is_not_repeated() {
    let (layer, charges) = (with_steps().repeat_steps_for(SECOND), Runs::default());
    let own = charges.clone();
    let order = async move |attempt: Attempt| {
        let charge = attempt.step("charge", async |_| Err::<(), _>(own.count())).await;
        (Outcome::Interrupted, status(if matches!(charge, Err(StepError::Changed(_))) { 500 } else { 504 }))
    };
    assert_eq!(send(&layer, order.clone()).await, [504]);
    // The start of a step is stored in whole seconds.
    sleep(2 * SECOND).await;
    assert_eq!((send(&layer, order).await, charges.total()), ([500], 1));
}

#[tokio::test(start_paused = true)]
async fn a_slow_body_streams_after_5_s_and_is_replayed() {
    let export = async || {
        let pieces = stream::iter(0..45).then(|_| sleep(SECOND).map(|()| Ok::<_, Infallible>("x")));
        axum::body::Body::from_stream(pieces)
    };
    let app = Router::new().route("/pay", post(export)).layer(IdempotencyLayer::new(MemoryStore::new()));
    let request = Request::post("/pay").header("idempotency-key", "k").body(String::new()).unwrap();
    let start = Instant::now();
    let response = app.clone().oneshot(request).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 5);
    assert_eq!(response.collect().await.unwrap().to_bytes().len(), 45);
    let retry = post_to(&app, &[], "").await;
    assert_eq!((retry.is_replay(), retry.body.len()), (true, 45));
}

#[tokio::test]
async fn a_list_in_never_replay_adds_to_set_cookie_and_an_empty_one_clears_it() {
    let token = || [HeaderName::from_static("x-token")];
    for (layer, expected) in [
        (new().never_replay(token()), [false, false]),
        (new().never_replay([]), [true, true]),
        (new().never_replay([]).never_replay(token()), [true, false]),
    ] {
        let log_in = async || [("set-cookie", "session=1"), ("x-token", "1")];
        let app = Router::new().route("/pay", post(log_in)).layer(layer);
        let (_, retry) = twice(async || post_to(&app, &[], "").await).await;
        assert_eq!(["set-cookie", "x-token"].map(|name| retry.headers.contains_key(name)), expected);
    }
}

#[tokio::test]
async fn a_handler_is_asked_not_to_compress_because_a_retry_may_accept_other_encodings() {
    for name in ["accept-encoding", "grpc-accept-encoding", "connect-accept-encoding"] {
        let echo = async move |headers: HeaderMap| headers[name].to_str().unwrap().to_owned();
        let app = Router::new().route("/pay", post(echo)).layer(new());
        assert_eq!(post_to(&app, &[(name, "gzip")], "").await.text(), "identity");
        assert!(post_to(&app, &[], "").await.is_replay());
    }
}
