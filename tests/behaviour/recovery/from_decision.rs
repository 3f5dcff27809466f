//! If no client retries, the recovery finishes the work with the function that the handler calls after its decision.

use axum::extract::State;

use crate::engine::harness::*;

/// A gateway that is down for its first calls, and counts those that arrive.
#[derive(Clone, Default)]
struct FlakyGateway {
    down_for: usize,
    calls: Runs,
    charges: Runs,
}

impl FlakyGateway {
    fn down_for(calls: usize) -> Self {
        Self { down_for: calls, ..Self::default() }
    }
}

async fn buy(State(gateway): State<FlakyGateway>, attempt: Attempt) -> Reply {
    let code = attempt.decide("order", async || Ok(201)).await?;
    fulfil(attempt, gateway, code).await
}

/// The error of its charge looks like a final refusal.
async fn fulfil(attempt: Attempt, gateway: FlakyGateway, code: u16) -> Reply {
    let is_up = || gateway.calls.count() > gateway.down_for;
    let charge = async |_| is_up().then(|| gateway.charges.count()).ok_or(StatusCode::PAYMENT_REQUIRED);
    attempt.step("charge", charge).await.and(Ok(status(code)))
}

fn recovering<S: Store>(layer: IdempotencyLayer<S>, gateway: &FlakyGateway) -> IdempotencyLayer<S> {
    let gateway = gateway.clone();
    layer.recover_from("order", |attempt, code| fulfil(attempt, gateway, code))
}

fn shop(layer: IdempotencyLayer<impl Store>, gateway: &FlakyGateway) -> Router {
    Router::new().route("/", post(buy)).route_layer(layer).with_state(gateway.clone())
}

#[tokio::test(start_paused = true)]
async fn the_function_gets_the_decision_and_a_late_retry_gets_its_response() {
    let gateway = FlakyGateway::down_for(1);
    let layer = recovering(in_memory(), &gateway);
    let app = shop(layer.clone(), &gateway);
    assert_eq!(request(&app, "/", Some("k")).await, 503);
    sleep(10 * MINUTE).await;
    assert_eq!((fate(&layer).await, gateway.charges.total()), ("stored", 1));
    assert_eq!((request(&app, "/", Some("k")).await, gateway.calls.total()), (201, 2));
}

#[tokio::test(start_paused = true)]
async fn an_error_that_the_function_passes_on_is_never_stored() {
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let gateway = FlakyGateway::down_for(2);
        let layer = recovering(set_up(IdempotencyLayer::new(MemoryStore::new())), &gateway);
        let layer = layer.scope(|_| Some("tenant".into()));
        let interrupted = async |attempt: Attempt| {
            attempt.decide("order", async || Ok(201)).await?;
            failing(&attempt, "charge", 502).await
        };
        assert_eq!(send(&layer, interrupted).await, [502]);
        sleep(180 * MINUTE).await;
        assert_eq!((send(&layer, async |_| FAILED).await, gateway.charges.total()), ([201], 1));
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_a_key_are_reported_and_never_charged() {
    let ((log, _guard), gateway) = (Log::start(), FlakyGateway::down_for(3));
    let app = shop(recovering(in_memory().guard_keyless(), &gateway), &gateway);
    for expected in [503, 503, 503, 201] {
        assert_eq!(request(&app, "/", None).await, expected);
    }
    sleep(180 * MINUTE).await;
    assert_eq!(gateway.charges.total(), 1);
    assert!(!log.events("steps_overdue", &["WARN", "--half-done", "records=3"]).is_empty(), "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_request_on_a_layer_has_its_own_function() {
    let charged =
        |code| async move |attempt, ()| step(&attempt, "charge", &Runs::default()).await.and(Ok(status(code)));
    let other = async |attempt: Attempt| {
        attempt.skip_step("charge");
        Ok(http::Response::builder().status(410).body("".into())?)
    };
    let layer = in_memory().recover_from("ticket", charged(201)).recover("other", other);
    let layer = layer.recover_from("top-up", charged(202));
    let handler = async |attempt: Attempt| {
        attempt.decide(attempt.key().as_str(), async || Ok(())).await?;
        failing(&attempt, "charge", 502).await
    };
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    for expected in [[502; 3], [201, 202, 410]] {
        for (key, expected) in ["ticket", "top-up", "voucher"].into_iter().zip(expected) {
            assert_eq!(request(&app, "/", Some(key)).await, expected, "{key}");
        }
        sleep(10 * MINUTE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_fails_before_its_decision_leaves_the_record_to_the_function() {
    let gateway = FlakyGateway::down_for(1);
    let layer = recovering(in_memory(), &gateway);
    assert_eq!(request(&shop(layer.clone(), &gateway), "/", Some("k")).await, 503);
    assert_eq!(
        send(&layer, async |attempt: Attempt| attempt.step("", async |_| Ok(())).await.and(FAILED)).await,
        [500]
    );
    sleep(60 * MINUTE).await;
    assert_eq!((fate(&layer).await, gateway.charges.total()), ("stored", 1));
}

#[tokio::test(start_paused = true)]
async fn once_recovers_its_own_work_and_not_that_of_a_layer() {
    let (store, gateway) = (Arc::new(MemoryStore::new()), FlakyGateway::down_for(3));
    let finish = async |attempt, gateway, code| fulfil(attempt, gateway, code).await.map(|status| status.as_u16());
    let own = gateway.clone();
    let once =
        Once::new(store.clone()).resumable().recover_from("order", move |attempt, code| finish(attempt, own, code));
    let own = gateway.clone();
    let work = async move |attempt: Attempt| {
        let code = attempt.decide("order", async || Ok(202)).await?;
        finish(attempt, own, code).await
    };
    once.key("jobs", "k").run(work.clone()).await.unwrap_err();
    let layer = recovering(resumable(store), &gateway).without_search();
    assert_eq!(request(&shop(layer.clone(), &gateway), "/", Some("k")).await, 503);
    sleep(60 * MINUTE).await;
    assert_eq!(once.key("jobs", "k").run(work).await.unwrap(), tower_idempotency::Ran::Earlier(202));
    assert_eq!((fate(&layer).await, gateway.charges.total()), ("interrupted", 1));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_name_or_type_of_the_decision_is_logged_by_the_first_request() {
    for (name, value, warnings) in [("order", "201", 0), ("ordr", "201", 1), ("order", "\"text\"", 1)] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            attempt.decide(name, async || Ok(value.parse::<serde_json::Value>().unwrap())).await?;
            step(&attempt, "charge", &Runs::default()).await.and(CREATED)
        };
        assert_eq!(send(&recovering(in_memory(), &FlakyGateway::default()), handler).await, [201]);
        assert_eq!(log.events("decision_missing", &["WARN"]).len(), warnings);
    }
}
