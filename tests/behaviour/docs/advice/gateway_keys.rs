//! Choosing a gateway's key, late retries and loops, as `docs/handlers.md` and `stable_key` advise.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    http::{Request, StatusCode},
    routing::post,
};
use tokio::time::{advance, pause};
use tower::{BoxError, ServiceExt};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Once, Outcome,
    testing::crash::{self, Trial},
};

use super::gateway::Gateway;

#[tokio::test]
async fn each_key_charges_as_the_table_says() {
    let first = ("lb=1", r#"{"a":1,"b":2}"#);
    let (cookie, reordered, another) = (("lb=2", first.1), (first.0, r#"{"b":2,"a":1}"#), (first.0, "{}"));
    // The charges with the key of the step and with the stable key, if the record is gone.
    for (scopes, second, charges) in [
        ([None; 2], first, [1, 1]),
        ([None; 2], cookie, [2, 1]),
        ([Some("ada"); 2], cookie, [1, 1]),
        ([Some("ada"); 2], reordered, [2, 1]),
        ([Some("ada"); 2], another, [2, 1]),
        ([Some("ada"), Some("bob")], first, [2, 2]),
    ] {
        for (is_durable, timeout) in
            [(false, Outcome::Interrupted), (true, Outcome::NothingDone), (true, Outcome::Interrupted)]
        {
            let (gateways, durable) = (<[Gateway; 2]>::default(), Arc::new(MemoryStore::new()));
            for (scope, (cookie, body)) in scopes.into_iter().zip([first, second]) {
                let [by_step, by_stable_key] = gateways.clone();
                let pay = async move |attempt: Attempt| {
                    let charge = async |key| {
                        let Ok(()) = by_step.charge_and_yield(key).await;
                        let Ok(()) = by_stable_key.charge_and_yield(attempt.stable_key("charge")).await;
                        Err::<(), _>((StatusCode::SERVICE_UNAVAILABLE, timeout, "no reply"))
                    };
                    attempt.step("charge", charge).await
                };
                let store = if is_durable { durable.clone() } else { Arc::default() };
                let mut layer = IdempotencyLayer::new(store).on_abandoned(OnAbandoned::Rerun);
                if let Some(scope) = scope {
                    layer = layer.scope(move |_| Some(scope.into()));
                }
                let request = Request::post("/").header("idempotency-key", "k").header("cookie", cookie);
                let app = Router::new().route("/", post(pay)).route_layer(layer);
                app.oneshot(request.body(Body::from(body)).unwrap()).await.unwrap();
            }
            let has_record = is_durable && timeout == Outcome::Interrupted && scopes[0] == scopes[1];
            let expected = if has_record { [1, 1] } else { charges };
            assert_eq!(
                gateways.map(|gateway| gateway.charges()),
                expected,
                "{scopes:?} {second:?} {is_durable} {timeout:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_look_up_protects_a_late_retry_only_within_the_retention() {
    const HOUR: Duration = Duration::from_secs(3600);
    for (retention, expected) in [(24 * HOUR, 1), (5 * HOUR, 2)] {
        let once = Once::new(MemoryStore::new()).retention(retention);
        // This gateway has forgotten a key by the next try, but can find a charge by its reference.
        let charges = Arc::new(Mutex::new(Vec::new()));
        for _ in 0..2 {
            let charges = Arc::clone(&charges);
            let pay = async move |attempt: Attempt| {
                let charge = async |key: String| {
                    if attempt.is_rerun() && charges.lock().unwrap().contains(&key) {
                        return Ok(());
                    }
                    charges.lock().unwrap().push(key);
                    Err("no reply")
                };
                attempt.step("charge", charge).await
            };
            let _ = once.key("orders", "7001").run(pay).await;
            advance(7 * HOUR).await;
        }
        assert_eq!(charges.lock().unwrap().len(), expected);
    }
}

/// Crashes work at every moment. It has to finish, with three charges.
fn charges_three<F: Future<Output = Result<(), BoxError>> + Send + 'static>(work: fn(Attempt, Once, Gateway) -> F) {
    let report = crash::test(|process| {
        let (once, gateway) = (Once::new(process.watch(MemoryStore::new())), Gateway::default());
        let end = gateway.clone();
        let send = move || {
            pause();
            let (once, gateway) = (once.clone(), gateway.clone());
            async move { once.key("orders", "7001").run(move |attempt| work(attempt, once, gateway)).await.is_ok() }
        };
        Trial::new(send, move || assert_eq!(end.charges(), 3))
    });
    assert!(report.is_safe(), "{report}");
}

#[test]
fn items_finish_in_another_order_and_without_those_that_are_done() {
    charges_three(|attempt, _, gateway| async move {
        let open = if gateway.charges() == 0 { vec![1, 2, 3] } else { vec![3, 2] };
        for id in open {
            attempt.item(&format!("refund {id}"), |key| gateway.charge_and_yield(key)).await?;
        }
        Ok(())
    });
}

#[test]
fn a_skipped_step_lets_the_later_ones_run() {
    charges_three(|attempt, _, gateway| async move {
        if gateway.charges() == 0 {
            attempt.step("deposit", |key| gateway.charge_and_yield(key)).await?;
        } else {
            attempt.skip_step("deposit");
        }
        attempt.step("price", |key| gateway.charge_and_yield(key)).await?;
        Ok(attempt.step("fee", |key| gateway.charge_and_yield(key)).await?)
    });
}

#[test]
fn a_list_beyond_the_limit_of_steps_finishes_with_a_key_for_each_item() {
    charges_three(|_, once, gateway| async move {
        let once = once.max_steps(1);
        for id in 1..=3 {
            let gateway = gateway.clone();
            let refund =
                async move |attempt: Attempt| attempt.step("refund", |key| gateway.charge_and_yield(key)).await;
            once.key_from("refunds/7001", id).run(refund).await?;
        }
        Ok(())
    });
}

#[tokio::test]
async fn a_catch_all_500_between_two_steps_is_final_only_if_the_outcome_function_says_so() {
    let rerunning = || IdempotencyLayer::new(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun);
    for (layer, retry, charges) in [(rerunning(), 201, 2), (rerunning().outcome(|_| Outcome::Done), 500, 1)] {
        let gateway = Gateway::default();
        let own = gateway.clone();
        let handler = post(async move |attempt: Attempt| {
            attempt.step("first", |key| own.charge_and_yield(key)).await.unwrap();
            if !attempt.is_rerun() {
                return StatusCode::INTERNAL_SERVER_ERROR;
            }
            attempt.step("second", |key| own.charge_and_yield(key)).await.unwrap();
            StatusCode::CREATED
        });
        let app = Router::new().route("/", handler).route_layer(layer);
        for status in [500, retry] {
            let request = Request::post("/").header("idempotency-key", "k").body(Body::empty()).unwrap();
            assert_eq!(app.clone().oneshot(request).await.unwrap().status(), status);
        }
        assert_eq!(gateway.charges(), charges);
    }
}
