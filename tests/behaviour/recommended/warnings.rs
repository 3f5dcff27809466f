//! Remaining risks are logged with their fix, and the warnings are throttled.

use support::log::Log;
use tower_idempotency::KeySource;

use super::app::*;

const OVER_STEPS: [&str; 2] = ["WARN", "Outcome::Interrupted"];
const DENIAL: [&str; 2] = ["WARN", "scope_from"];
const REPLACED: [&str; 2] = ["WARN", "preset"];
const COOKIES: [&str; 3] = ["WARN", "`never_replay([])`", "`EncryptedStore`"];

fn plain() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("anna".into()))
}

#[tokio::test(start_paused = true)]
async fn an_error_over_finished_steps_is_logged_once_a_minute() {
    let ((log, _guard), layer) = (Log::start(), plain());
    fate(&layer, false, 502).await;
    fate(&layer, true, 201).await;
    assert_eq!(log.events("error_stored_over_steps", &OVER_STEPS).len(), 0);
    for status in [500, 504, 409] {
        fate(&layer, true, status).await;
    }
    assert_eq!(log.events("error_stored_over_steps", &OVER_STEPS).len(), 1);
    tokio::time::sleep(Duration::from_secs(61)).await;
    fate(&layer, true, 410).await;
    assert_eq!(log.events("error_stored_over_steps", &OVER_STEPS).len(), 2);
}

#[tokio::test]
async fn an_error_over_the_steps_of_an_earlier_attempt_is_logged() {
    let (log, _guard) = Log::start();
    let handler = async |attempt: Attempt| {
        step(&attempt, "charge", &Runs::default()).await;
        if attempt.is_rerun() { StatusCode::NOT_FOUND } else { StatusCode::SERVICE_UNAVAILABLE }
    };
    let app = Router::new().route("/", post(handler)).route_layer(with_steps(plain()));
    for warnings in [0, 1] {
        pay(&app, "k").await;
        assert_eq!(log.events("error_stored_over_steps", &OVER_STEPS).len(), warnings);
    }
}

#[tokio::test]
async fn a_stored_denial_is_logged() {
    for (status, has_step) in [(401, true), (403, false)] {
        let (log, _guard) = Log::start();
        fate(&in_memory(), false, status).await;
        assert_eq!(log.events("auth_error_stored", &DENIAL).len(), 0, "it was not stored");
        fate(&plain(), has_step, status).await;
        assert_eq!(log.events("auth_error_stored", &DENIAL).len(), 1);
    }
}

#[tokio::test]
async fn an_error_that_the_handler_has_declared_final_is_not_logged() {
    let (log, _guard) = Log::start();
    let handler = async |attempt: Attempt| {
        step(&attempt, "charge", &Runs::default()).await;
        (StatusCode::FORBIDDEN, Outcome::Done)
    };
    assert_eq!(pay(&Router::new().route("/", post(handler)).route_layer(with_steps(plain())), "k").await, (403, false));
    assert_eq!(
        (log.events("error_stored_over_steps", &OVER_STEPS).len(), log.events("auth_error_stored", &DENIAL).len()),
        (0, 0)
    );
}

#[tokio::test]
async fn a_scope_function_that_a_webhook_has_replaced_is_logged_once() {
    let id = || KeySource::header("idempotency-key".parse().unwrap());
    let before_the_subscriber = plain().webhook("anna", id(), |_, _| true);
    let (log, _guard) = Log::start();
    fate(&IdempotencyLayer::new(MemoryStore::new()).webhook("anna", id(), |_, _| true), false, 200).await;
    assert_eq!(log.events("scope_replaced", &REPLACED).len(), 0);
    for status in [200, 201] {
        fate(&before_the_subscriber, false, status).await;
        assert_eq!(log.events("scope_replaced", &REPLACED).len(), 1);
    }
    let _at_start_up = in_memory().webhook("anna", id(), |_, _| true);
    assert_eq!(log.events("scope_replaced", &REPLACED).len(), 2);
}

#[tokio::test]
async fn a_preset_without_a_scope_is_not_logged_as_replacing_one() {
    let (log, _guard) = Log::start();
    for layer in [plain(), plain().grpc(), plain().form("key")] {
        pay(&responding(layer, false), "201").await;
    }
    assert_eq!(log.events("scope_replaced", &[]).len(), 0);
}

#[tokio::test]
async fn only_a_webhook_logs_its_rejections() {
    let webhook = IdempotencyLayer::new(MemoryStore::new()).webhook("bank", KeySource::json("/id"), |_, _| true);
    for (layer, expected) in [(plain().key_source(KeySource::json("/id")), 0), (webhook, 1)] {
        let (log, _guard) = Log::start();
        assert_eq!(order(&responding(layer, false), "201", "anna.1", "no JSON").await, (400, false));
        assert_eq!(log.events("webhook_rejected", &[]).len(), expected);
    }
}

#[tokio::test]
async fn a_list_that_replays_cookies_is_logged_once() {
    use http::header::{ETAG, SET_COOKIE};

    for (layer, expected) in [
        (plain().never_replay([]), 1),
        (plain().never_replay([]).never_replay([ETAG]), 1),
        (plain().never_replay([]).never_replay(SET_COOKIE), 0),
        (plain().never_replay([ETAG]), 0),
        (plain().never_replay(ETAG), 0),
        // A form replays its cookies on purpose.
        (plain().form("key").never_replay([ETAG]), 0),
    ] {
        let (log, _guard) = Log::start();
        let apps = [responding(layer.clone(), false), responding(layer, false)];
        assert_eq!(log.events("cookies_replayed", &COOKIES).len(), expected, "at start-up");
        for app in &apps {
            pay(app, "201").await;
        }
        assert_eq!(log.events("cookies_replayed", &COOKIES).len(), expected);
    }
}

#[tokio::test]
async fn a_subscriber_that_comes_late_hears_of_replayed_cookies_with_the_first_request() {
    let app = responding(plain().never_replay([]), false);
    let (log, _guard) = Log::start();
    pay(&app, "201").await;
    assert_eq!(log.events("cookies_replayed", &COOKIES).len(), 1);
}
