//! The function of `recover_from` acts as a retry without a client, and follows the same rules as a client's retry.

use axum::{body::Body, extract::Request, response::Response};
use http::HeaderMap;
use tower_idempotency::{KeySource, Profile};

use crate::engine::harness::*;

/// Returns a service whose handler decides, and then calls the function of its recovery.
fn shop<F>(
    layer: IdempotencyLayer<impl Store>,
    fulfil: impl FnOnce(Attempt) -> F + Clone + Send + Sync + 'static,
) -> Router
where
    F: Future<Output: IntoResponse> + Send + 'static,
{
    let own = fulfil.clone();
    let handler = async move |attempt: Attempt| {
        attempt.decide("order", async || Ok::<_, StatusCode>(())).await.unwrap();
        fulfil(attempt).await
    };
    Router::new()
        .route("/", post_boxed(handler))
        .route_layer(layer.recover_from("order", move |attempt, ()| own(attempt)))
}

async fn response_of(app: &Router) -> Response {
    let request = Request::post("/").header("idempotency-key", "k").body(Body::empty());
    app.clone().oneshot(request.unwrap()).await.unwrap()
}

/// Pays at a bank without keys, whose first reply gets lost.
async fn pay_out(attempt: Attempt, payouts: Runs) -> Reply {
    let bank = async |_| if payouts.count() == 1 { Err(StatusCode::GATEWAY_TIMEOUT) } else { Ok(()) };
    attempt.step("payout", bank).await.and(CREATED)
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_step_is_repeated_only_with_the_consent_that_a_retry_needs() {
    let respond = || Verdict::Respond(http::Response::builder().status(202).body("".into()).unwrap());
    for (policy, expected, payouts_made) in [
        (OnAbandoned::Refuse, 409, 1),
        (OnAbandoned::ask(async |_| Verdict::Refuse), 409, 1),
        (OnAbandoned::ask(move |_| async move { respond() }), 202, 1),
        (OnAbandoned::ask(async |_| Verdict::Rerun), 201, 2),
    ] {
        let ((log, _guard), payouts, is_refuse) =
            (Log::start(), Runs::default(), matches!(policy, OnAbandoned::Refuse));
        let (layer, own) = (in_memory().on_abandoned(policy), payouts.clone());
        let app = shop(layer.clone(), |attempt| pay_out(attempt, own));
        assert_eq!(request(&app, "/", Some("k")).await, 504);
        sleep(3 * HOUR).await;
        assert_eq!(fate(&layer).await, if expected == 409 { "interrupted" } else { "stored" });
        assert_eq!((request(&app, "/", Some("k")).await, payouts.total()), (expected, payouts_made));
        assert_eq!(!log.events("step_repeat_blocked", &["ERROR", "payout"]).is_empty(), is_refuse);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recovery_continues_if_its_renewals_have_failed_only_during_the_callback() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let callbacks = Runs::default();
    let ask = OnAbandoned::ask({
        let store = Arc::clone(&store);
        let callbacks = callbacks.clone();
        move |_| {
            let store = Arc::clone(&store);
            let is_first = callbacks.count() == 1;
            async move {
                if is_first {
                    store.fail_all(Operation::Renew, Fault::BeforeEffect);
                    sleep(45 * SECOND).await;
                    store.heal();
                }
                Verdict::Rerun
            }
        }
    });
    let layer = IdempotencyLayer::new(store).resumable().scope(|_| Some("tenant".into())).lease(30 * SECOND);
    let payouts = Runs::default();
    let own = payouts.clone();
    let app = shop(layer.on_abandoned(ask), |attempt| pay_out(attempt, own));
    assert_eq!(request(&app, "/", Some("k")).await, 504);
    sleep(HOUR).await;
    assert_eq!((callbacks.total(), payouts.total()), (1, 2));
    assert_eq!(request(&app, "/", Some("k")).await, 201);
}

#[tokio::test(start_paused = true)]
async fn once_repeats_no_unfinished_step_under_refuse() {
    let payouts = Runs::default();
    let own = payouts.clone();
    let work = async move |attempt, ()| pay_out(attempt, own).await.map(drop);
    let once = Once::new(MemoryStore::new()).resumable().on_abandoned(OnAbandoned::Refuse);
    let once = once.recover_from("order", work.clone());
    let ran = once.key("tenant", "k").run(async move |attempt| {
        attempt.decide("order", async || Ok(())).await?;
        work(attempt, ()).await
    });
    ran.await.unwrap_err();
    sleep(3 * HOUR).await;
    assert_eq!(payouts.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn it_goes_on_after_finished_steps_and_unsent_calls_without_consent() {
    for policy in [OnAbandoned::Refuse, OnAbandoned::ask(async |_| Verdict::Refuse)] {
        let app = shop(in_memory().on_abandoned(policy), async |attempt| {
            step(&attempt, "payout", &Runs::default()).await?;
            if !attempt.is_rerun() {
                return failing(&attempt, "mail", 503).await.inspect_err(|_| attempt.retract_step("mail")).and(FAILED);
            }
            step(&attempt, "mail", &Runs::default()).await.and(CREATED)
        });
        assert_eq!(request(&app, "/", Some("k")).await, 503);
        sleep(HOUR).await;
        assert_eq!(request(&app, "/", Some("k")).await, 201);
    }
}

#[tokio::test(start_paused = true)]
async fn under_refuse_a_retry_is_told_to_come_back_if_a_recovery_will_finish_the_work() {
    for (is_finished, is_grpc) in [(true, false), (false, false), (true, true)] {
        let layer = in_memory().on_abandoned(OnAbandoned::Refuse);
        let app = shop(if is_grpc { layer.grpc() } else { layer }, async move |attempt| {
            attempt.step("payout", async |_| is_finished.then_some(()).ok_or(StatusCode::BAD_GATEWAY)).await?;
            if attempt.is_rerun() { CREATED } else { FAILED }
        });
        response_of(&app).await;
        let refused = response_of(&app).await;
        let number = |name| refused.headers().get(name).map(|value| value.to_str().unwrap().parse::<u64>().unwrap());
        let wait = if is_grpc { number("grpc-retry-pushback-ms").map(|ms| ms / 1000) } else { number("retry-after") };
        assert_eq!((wait.is_some(), number("grpc-status")), (is_finished, is_grpc.then_some(14)), "{refused:?}");
        sleep(Duration::from_secs(wait.unwrap_or(3600))).await;
        assert_eq!(request(&app, "/", Some("k")).await, if is_finished { 201 } else { 409 });
    }
}

#[tokio::test(start_paused = true)]
async fn under_refuse_once_tells_how_long_to_wait_if_a_recovery_will_finish_the_work() {
    for is_finished in [true, false] {
        let work = async move |attempt: Attempt, ()| {
            attempt.step("payout", async |_| is_finished.then_some(()).ok_or("timeout")).await?;
            attempt.is_rerun().then_some(()).ok_or(StepError::Failed("down"))
        };
        let once = Once::new(MemoryStore::new()).resumable().on_abandoned(OnAbandoned::Refuse);
        let key = once.recover_from("order", work).key("tenant", "k");
        let run = || {
            key.clone().run(async move |attempt| {
                attempt.decide("order", async || Ok(())).await?;
                work(attempt, ()).await
            })
        };
        run().await.unwrap_err();
        let rejected = run().detailed().await.unwrap_err();
        assert!(matches!(rejected.error, OnceError::Refused(Rejection::OutcomeUnknown)), "{rejected:?}");
        assert_eq!(rejected.retry_after.is_some(), is_finished);
        sleep(rejected.retry_after.unwrap_or(HOUR)).await;
        assert_eq!(run().await.is_ok(), is_finished);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stripe_client_is_told_to_retry_only_if_a_recovery_will_finish_the_work() {
    for is_finished in [true, false] {
        let layer = in_memory().on_abandoned(OnAbandoned::Refuse).profile(Profile::Stripe);
        let app = shop(layer, async move |attempt| {
            attempt.step("payout", async |_| is_finished.then_some(()).ok_or(StatusCode::BAD_GATEWAY)).await.and(FAILED)
        });
        response_of(&app).await;
        let rejected = response_of(&app).await;
        assert_eq!(rejected.status(), 409);
        assert_eq!(rejected.headers()["stripe-should-retry"], is_finished.to_string());
    }
}

fn grpc(code: u16) -> Response {
    let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), code.into())]);
    Body::new(Body::from("message").with_trailers(async { Some(Ok(trailers)) })).into_response()
}

#[tokio::test(start_paused = true)]
async fn its_response_is_judged_by_the_rules_of_the_layer_and_keeps_its_trailers() {
    let not_final = |code: u16| {
        in_memory().outcome(move |head| if head.status == code { Outcome::Interrupted } else { Outcome::of(head) })
    };
    let event = KeySource::header(HeaderName::from_static("idempotency-key"));
    let not_yet: [(_, fn() -> Response); 6] = [
        (not_final(423), || StatusCode::LOCKED.into_response()),
        (not_final(202), || StatusCode::ACCEPTED.into_response()),
        (in_memory().webhook("bank", event, |_, _| true), || StatusCode::NOT_FOUND.into_response()),
        (in_memory().grpc(), || [("grpc-status", "14")].into_response()),
        (in_memory().grpc(), || grpc(14)),
        (in_memory(), || ([("content-length", "99")], "short").into_response()),
    ];
    for (number, (layer, not_yet)) in not_yet.into_iter().enumerate() {
        let bookings = Runs::default();
        let own = bookings.clone();
        let app = shop(layer, async move |attempt| {
            step(&attempt, "charge", &Runs::default()).await.unwrap();
            match attempt.number() {
                1 => FAILED.into_response(),
                2 => not_yet(),
                _ => step(&attempt, "book", &own).await.map(|_| grpc(0)).unwrap(),
            }
        });
        response_of(&app).await;
        sleep(3 * HOUR).await;
        assert_eq!(bookings.total(), 1, "case {number}");
        assert_eq!(response_of(&app).await.collect().await.unwrap().trailers().unwrap()["grpc-status"], "0");
    }
}

#[tokio::test(start_paused = true)]
async fn its_success_is_stored_after_a_retracted_step_and_a_nested_business_error() {
    let layer = in_memory();
    let app = shop(layer.clone(), async |attempt| {
        if attempt.number() == 1 {
            failing(&attempt, "charge", 502).await?;
        }
        attempt.skip_step("charge");
        let voucher = Once::new(MemoryStore::new()).key("vouchers", "7").run(async |_| Err::<(), _>("expired"));
        voucher.await.unwrap_err();
        Reply::Ok(StatusCode::ACCEPTED)
    });
    assert_eq!(request(&app, "/", Some("k")).await, 502);
    assert_eq!(layer.retract_step(&id("k"), "charge").await.unwrap(), Settled::Done);
    sleep(8 * MINUTE).await;
    assert_eq!((fate(&layer).await, request(&app, "/", Some("k")).await), ("stored", 202));
}

#[tokio::test(start_paused = true)]
async fn no_recovery_stores_a_retryable_response_even_in_plain_mode() {
    for (code, expected) in [(500, "interrupted"), (429, "interrupted"), (401, "interrupted"), (410, "stored")] {
        let respond = async move |attempt: Attempt| {
            step(&attempt, "charge", &Runs::default()).await.unwrap();
            status(if attempt.is_rerun() { code } else { 503 })
        };
        let plain = || IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into()));
        let finishing = plain();
        let app = shop(finishing.clone(), respond);
        assert_eq!(request(&app, "/", Some("k")).await, 503);
        let undoing = plain().recover("refunds", async move |attempt| {
            Ok(http::Response::builder().status(respond(attempt).await).body("".into())?)
        });
        assert_eq!(send(&undoing, respond).await, [503]);
        sleep(8 * MINUTE).await;
        assert_eq!([fate(&finishing).await, fate(&undoing).await], [expected; 2], "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_goes_on_where_it_has_failed_in_a_new_step() {
    let app = shop(in_memory(), async |attempt| {
        step(&attempt, "charge", &Runs::default()).await?;
        match attempt.number() {
            1 => FAILED,
            2 => failing(&attempt, "ship", 502).await.and(CREATED),
            _ => step(&attempt, "ship", &Runs::default()).await.and(CREATED),
        }
    });
    assert_eq!(request(&app, "/", Some("k")).await, 500);
    sleep(8 * MINUTE).await;
    assert_eq!(request(&app, "/", Some("k")).await, 201);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_has_to_wait_for_recover_is_told_how_long() {
    let layer = in_memory().recover("refunds", async |attempt| {
        attempt.skip_step("charge");
        attempt.step("refund", async |_| if attempt.number() == 2 { Err("down") } else { Ok(()) }).await?;
        Ok(http::Response::builder().status(410).body("".into())?)
    });
    let app = Router::new().route("/", post(async |attempt| failing(&attempt, "charge", 502).await)).route_layer(layer);
    assert_eq!(request(&app, "/", Some("k")).await, 502);
    sleep(8 * MINUTE).await;
    let (log, _guard) = Log::start();
    let refused = response_of(&app).await;
    assert_eq!(log.events("duplicate_rejected", &[]), [""; 0], "no `wait` would have helped");
    let wait = Duration::from_secs(refused.headers()["retry-after"].to_str().unwrap().parse().unwrap());
    assert!(refused.status() == 409 && wait <= 12 * MINUTE, "{refused:?}");
    sleep(wait).await;
    assert_eq!(request(&app, "/", Some("k")).await, 410);
}

#[tokio::test(start_paused = true)]
async fn it_owes_nothing_to_the_steps_before_its_decision() {
    for before in ["a step", "a skipped step", "a step around it"] {
        let declined = async |attempt: Attempt, ()| match attempt.is_rerun() {
            true => step(&attempt, "charge", &Runs::default()).await.and(Ok(StatusCode::PAYMENT_REQUIRED)),
            false => failing(&attempt, "charge", 504).await.and(CREATED),
        };
        let layer = in_memory().recover_from("order", declined);
        let handler = async move |attempt: Attempt| {
            let decide = attempt.decide("order", async || Ok::<_, StatusCode>(()));
            match before {
                "a step" => step(&attempt, "customer", &Runs::default()).await.map(drop)?,
                "a skipped step" => {
                    failing(&attempt, "customer", 502).await.unwrap_or_else(|_| attempt.skip_step("customer"))
                }
                _ => {
                    attempt.step("customer", |_| decide).await.unwrap();
                    return declined(attempt, ()).await;
                }
            }
            decide.await?;
            declined(attempt, ()).await
        };
        assert_eq!(send(&layer, handler).await, [504]);
        sleep(HOUR).await;
        assert_eq!((fate(&layer).await, send(&layer, async |_| FAILED).await), ("stored", [402]), "{before}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_may_not_leave_out_a_finished_step_after_its_decision() {
    let debits = Runs::default();
    let own = debits.clone();
    let app = shop(in_memory(), async move |attempt| {
        // The wallet has been topped up, and this choice is in no decision.
        if !attempt.is_rerun() {
            step(&attempt, "charge", &Runs::default()).await?;
        }
        step(&attempt, "reserve", &Runs::default()).await?;
        if attempt.is_rerun() { step(&attempt, "debit", &own).await.and(CREATED) } else { FAILED }
    });
    assert_eq!(request(&app, "/", Some("k")).await, 500);
    sleep(HOUR).await;
    assert_eq!(debits.total(), 0);
}

/// The advice of docs/recovery.md on locks and task-locals, for a balance that covers one payout.
#[tokio::test(start_paused = true)]
async fn a_lock_and_a_tenant_in_the_shared_function_hold_for_a_recovery() {
    tokio::task_local!(static TENANT: String);
    let (lock, calls) = (Arc::new(tokio::sync::Mutex::new(())), Runs::default());
    let payouts = Arc::new(std::sync::Mutex::new(Vec::new()));
    let (own_calls, own_payouts) = (calls.clone(), payouts.clone());
    let fulfil = async move |attempt: Attempt, tenant: String| {
        let _locked = lock.lock().await;
        let payout = async |_| {
            (own_calls.count() > 1).then_some(()).ok_or(StatusCode::BAD_GATEWAY)?;
            let is_covered = own_payouts.lock().unwrap().is_empty();
            sleep(MINUTE).await;
            own_payouts.lock().unwrap().extend(is_covered.then(|| TENANT.get()));
            Ok::<_, StatusCode>(is_covered)
        };
        let is_paid = TENANT.scope(tenant, attempt.step("payout", payout)).await?;
        if is_paid { CREATED } else { Ok(StatusCode::PAYMENT_REQUIRED) }
    };
    let layer = in_memory().recover_from("order", fulfil.clone());
    let handler = async move |attempt: Attempt| {
        let tenant = attempt.decide("order", async || Ok("anna".to_owned())).await?;
        fulfil(attempt, tenant).await
    };
    let app = Router::new().route("/", post(handler)).route_layer(layer);
    assert_eq!(request(&app, "/", Some("first")).await, 502);
    while calls.total() < 2 {
        sleep(MINUTE / 60).await;
    }
    assert_eq!(request(&app, "/", Some("second")).await, 402);
    assert_eq!(*payouts.lock().unwrap(), ["anna"]);
}
