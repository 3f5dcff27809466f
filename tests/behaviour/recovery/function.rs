//! When the recovery function is called, which records it gets, and what happens to its result.

use std::future::pending;

use futures_util::future::join_all;
use support::log::Log;
use tokio::time::Instant;
use tower_idempotency::{Outcome, Ran, StepError};

use super::app::*;

#[tokio::test(start_paused = true)]
async fn a_charge_that_nobody_retries_is_refunded_after_five_minutes() {
    let (layer, refunds) = refunding(layer(MemoryStore::new()).guard_keyless(), "payments");
    let (_, charge) = pay(&layer, "k").await;
    assert_eq!([pay(&layer, "").await.0, pay(&layer, "idle").await.0], [504; 2]);
    sleep(4 * MINUTE).await;
    assert_eq!(refunds.total(), 0);
    sleep(3 * MINUTE).await;
    assert_eq!(refunds.total(), 2);
    assert!(matches!(layer.status(&id("idle")).await.unwrap(), KeyStatus::Interrupted));
    advance(6 * DAY).await;
    assert_eq!(pay(&layer, "k").await, (410, format!("refunded {charge}")));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_service_recovers_without_a_request_and_with_its_last_options() {
    let store = Arc::new(MemoryStore::new());
    pay(&refunding(layer(store.clone()), "payments").0, "k").await;
    sleep(10 * MINUTE).await;
    let (layer, refunds) = refunding(layer(store), "payments");
    let layer = layer.on_abandoned(OnAbandoned::Refuse).retention(30 * DAY);
    sleep(MINUTE).await;
    advance(29 * DAY).await;
    assert_eq!((refunds.total(), pay(&layer, "k").await.0), (1, 410));
}

#[tokio::test(start_paused = true)]
async fn a_step_that_was_cut_off_gets_the_same_key_for_the_gateway() {
    let keys = Arc::new(Mutex::new(Vec::new()));
    let (first, second) = (keys.clone(), keys.clone());
    let once = Once::new(MemoryStore::new()).run_timeout(MINUTE).recover("jobs", move |attempt| {
        let keys = second.clone();
        async move {
            let steps = attempt.steps().await?;
            assert_eq!(Vec::from_iter(steps.iter().map(|step| (step.name(), step.is_finished()))), [("charge", false)]);
            let key = attempt.step("charge", async |key| Ok::<_, String>(key)).await?;
            keys.lock().unwrap().push(key);
            Ok(7)
        }
    });
    let work = async move |attempt: Attempt| {
        let charge = async |key| {
            first.lock().unwrap().push(key);
            pending::<Result<u32, ()>>().await
        };
        attempt.step("charge", charge).await
    };
    once.key("jobs", "k").input("chairs").run(work.clone()).await.unwrap_err();
    sleep(10 * MINUTE).await;
    assert_eq!(once.key("jobs", "k").input("chairs").run(work).await.unwrap(), Ran::Earlier(7));
    let keys = keys.lock().unwrap();
    assert!(keys.len() == 2 && keys[0] == keys[1], "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn each_function_gets_only_the_records_of_its_own_layer() {
    let base = rerunning(MemoryStore::new()).recommended();
    let ((payments, paid), (payouts, paid_out)) =
        (refunding(base.clone(), "payments"), refunding(base.clone(), "payouts"));
    pay(&payments, "a").await;
    pay(&payouts, "b").await;
    pay(&payouts, "c").await;
    pay(&base, "d").await;
    let work = async |attempt: Attempt| {
        attempt.step("charge", async |key| Ok::<_, ()>(key)).await?;
        Err::<(), _>(StepError::Failed(()))
    };
    let once = Once::from(payments.clone());
    once.key("shop", "e").run(work).await.unwrap_err();
    sleep(60 * MINUTE).await;
    assert_eq!([paid.total(), paid_out.total()], [1, 2]);
    assert!(!is_completed(&base, "d").await && !is_completed(&base, "e").await);
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_tried_again_with_growing_pauses_and_leaves_the_key_to_a_retry() {
    let (log, _guard) = Log::start();
    let (start, calls) = (Instant::now(), Arc::new(Mutex::new(Vec::new())));
    let own = calls.clone();
    let layer = layer(MemoryStore::new()).recover("payments", move |attempt| {
        own.lock().unwrap().push(start.elapsed().as_secs() / 60);
        async move {
            match attempt.number() {
                2 => Err("the gateway is down".into()),
                3 => std::panic::resume_unwind(Box::new(())),
                4 => Ok(Response::builder().status(502).body("".into())?),
                _ => Ok(Response::builder().extension(Outcome::Interrupted).body("".into())?),
            }
        }
    });
    pay(&layer, "k").await;
    sleep(200 * MINUTE).await;
    assert_eq!(*calls.lock().unwrap(), [5, 15, 35, 75, 135, 195]);
    assert_eq!(log.events("recovery_failed", &["WARN", "the gateway is down"]).len(), 1);
    assert_eq!(pay(&layer, "k").await.0, 201);
}

#[tokio::test(start_paused = true)]
async fn a_retry_cannot_book_what_the_function_has_begun_to_refund() {
    let layer = layer(MemoryStore::new()).recover("payments", async |attempt| {
        // The refund is made, but its reply is lost. The next try fails before it gets that far.
        let reply = match attempt.number() {
            2 => Err("timeout"),
            3 => return Err(format!("after {} steps", attempt.steps().await?.len()).into()),
            _ => Ok(()),
        };
        attempt.step_result::<String>("charge").await?;
        attempt.step("refund", async |_| reply).await?;
        Ok(Response::builder().status(410).body("".into())?)
    });
    pay(&layer, "k").await;
    for (minutes, status) in [(6, 409), (10, 409), (30, 410)] {
        sleep(minutes * MINUTE).await;
        assert_eq!(pay(&layer, "k").await.0, status);
    }
}

#[tokio::test(start_paused = true)]
async fn functions_that_hang_hold_up_no_count_and_run_sixteen_at_a_time() {
    let (log, _guard) = Log::start();
    let calls = Runs::default();
    let own = calls.clone();
    let layer = layer(MemoryStore::new()).recover("payments", move |_| {
        own.count();
        pending()
    });
    for key in 0..20 {
        pay(&layer, &key.to_string()).await;
    }
    sleep(30 * MINUTE).await;
    assert_eq!(calls.total(), 16);
    assert_eq!(log.events("steps_overdue", &["WARN", "list --half-done", "records=4"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_result_of_another_type_is_an_error_and_not_a_missing_step() {
    let layer = layer(MemoryStore::new()).recover("payments", async |attempt| {
        let (wrong, missing) = (attempt.step_result::<u32>("charge").await, attempt.step_result::<u32>("book").await);
        Ok(Response::new(format!("{} {:?}", matches!(wrong, Err(StepError::Changed(_))), missing?).into()))
    });
    pay(&layer, "k").await;
    sleep(10 * MINUTE).await;
    assert_eq!(pay(&layer, "k").await, (200, "true None".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn never_replay_applies_to_the_response_of_the_function_in_either_order() {
    let recovering = |layer: IdempotencyLayer<MemoryStore>| {
        let response = || Response::builder().header("etag", "1").header("location", "/orders/7");
        layer.recover("payments", async move |_| Ok(response().body("".into())?))
    };
    let (new, etag) = (|| layer(MemoryStore::new()), || http::header::ETAG);
    for layer in [recovering(new().never_replay(etag())), recovering(new()).never_replay(etag())] {
        pay(&layer, "k").await;
        sleep(10 * MINUTE).await;
        let KeyStatus::Completed(stored) = layer.status(&id("k")).await.unwrap() else { panic!("not recovered") };
        assert_eq!(["etag", "location"].map(|name| stored.headers().contains_key(name)), [false, true]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_that_is_only_kept_does_not_recover_in_place_of_its_changed_clone() {
    let response = || Response::builder().header("etag", "1").body("".into());
    let pattern = layer(MemoryStore::new()).recover("payments", async move |_| Ok(response()?));
    let layer = pattern.clone().never_replay(http::header::ETAG);
    pay(&layer, "k").await;
    sleep(10 * MINUTE).await;
    let KeyStatus::Completed(stored) = layer.status(&id("k")).await.unwrap() else { panic!("not recovered") };
    assert!(!stored.headers().contains_key("etag"));
}

#[tokio::test(start_paused = true)]
async fn one_key_in_many_scopes_is_recovered_in_each_of_them_in_time() {
    let (layer, refunds) = refunding(layer(MemoryStore::new()), "payments");
    let of_user = |user: usize| layer.clone().scope(move |_| Some(user.to_string().into()));
    let users = Vec::from_iter((0..20).map(of_user));
    let charges = futures_util::future::join_all(users.iter().map(|user| pay(user, "k"))).await;
    sleep(7 * MINUTE).await;
    assert_eq!(refunds.total(), 20);
    for (user, (_, charge)) in users.iter().zip(charges) {
        assert_eq!(pay(user, "k").await, (410, format!("refunded {charge}")));
    }
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_recovery_obeys_the_response_limit() {
    for (length, status) in [(100, 200), (101, 409)] {
        let charge = async |attempt: Attempt| attempt.step("charge", async |_| Ok::<_, ()>(())).await.unwrap();
        let layer =
            layer(MemoryStore::new()).response_limit(100).recover_from("order", async move |attempt, (): ()| {
                charge(attempt).await;
                "x".repeat(length)
            });
        let handler = crate::helpers::post_boxed(async move |attempt| {
            attempt.decide("order", async || Ok::<_, ()>(())).await.unwrap();
            charge(attempt).await;
            (http::StatusCode::BAD_GATEWAY, Outcome::Interrupted, ())
        });
        let app = axum::Router::new().route("/", handler).layer(layer);
        assert_eq!(send(&app, "k").await.0, 502);
        sleep(7 * MINUTE).await;
        assert_eq!(send(&app, "k").await.0, status);
    }
}

#[tokio::test(start_paused = true)]
async fn a_function_that_hangs_blocks_its_key_for_30_minutes_unless_a_run_timeout_is_set() {
    let default = layer(MemoryStore::new());
    let patient = layer(MemoryStore::new()).run_timeout(HOUR);
    for (layer, limit) in [(default, 30 * MINUTE), (patient, HOUR)] {
        let layer = layer.recover("payments", |_| pending());
        pay(&layer, "k").await;
        // The function starts after five minutes.
        sleep(limit + 3 * MINUTE).await;
        assert_eq!(pay(&layer, "k").await.0, 409);
        sleep(4 * MINUTE).await;
        assert_eq!(pay(&layer, "k").await.0, 201);
    }
}

#[tokio::test(start_paused = true)]
async fn an_order_that_a_retry_books_while_its_recovery_is_queued_is_not_refunded() {
    let refunds = Runs::default();
    let own = refunds.clone();
    let layer = layer(MemoryStore::new()).recover("payments", async move |attempt| {
        sleep(5 * MINUTE).await;
        refund(attempt, own).await
    });
    let pay_all = async || {
        let keys = Vec::from_iter((0..20).map(|key| key.to_string()));
        let responses = join_all(keys.iter().map(|key| pay(&layer, key))).await;
        [201, 409, 410].map(|status| responses.iter().filter(|response| response.0 == status).count())
    };
    pay_all().await;
    sleep(8 * MINUTE).await;
    assert_eq!(pay_all().await, [4, 16, 0]);
    sleep(15 * MINUTE).await;
    assert_eq!((pay_all().await, refunds.total()), ([4, 0, 16], 16));
}
