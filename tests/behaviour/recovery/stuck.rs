//! A key that no recovery can finish is reported, and left alone until an operator acts.

use tower_idempotency::{
    listing,
    store::{Filter, Inspect, Summary},
};

use crate::engine::harness::*;

async fn fulfil(attempt: Attempt, (): ()) -> Reply {
    failing(&attempt, "payout", 502).await.and(CREATED)
}

async fn order(attempt: Attempt) -> Reply {
    attempt.decide("order", async || Ok(())).await?;
    fulfil(attempt, ()).await
}

async fn interrupted(_: Attempt) -> (StatusCode, Outcome) {
    (StatusCode::BAD_GATEWAY, Outcome::Interrupted)
}

fn undecided() -> OnAbandoned {
    OnAbandoned::ask(async |_| Verdict::Refuse)
}

async fn listed(store: &MemoryStore) -> Summary {
    store.list(&Filter::new(), None, 10).await.unwrap().records.remove(0)
}

/// Counts the warnings that call the key `k` stuck for this reason.
fn reports(log: &Log, reason: &str) -> usize {
    log.events("key_stuck", &["WARN", &id("k").key_hash(), &format!("reason=\"{reason}\"")]).len()
}

#[tokio::test(start_paused = true)]
async fn a_stuck_key_is_marked_and_logged_and_not_taken_over_until_an_operator_acts() {
    for (policy, reason) in [(OnAbandoned::Refuse, "blocked"), (OnAbandoned::Rerun, "step-too-old")] {
        let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
        let instance = || {
            let layer = resumable(store.clone()).on_abandoned(policy.clone()).repeat_steps_for(10 * MINUTE);
            layer.recover_from("order", fulfil)
        };
        assert_eq!(send(&instance(), order).await, [502]);
        let _running = [instance(), instance()];
        sleep(HOUR).await;
        let (before, logged) = (listed(&store).await, reports(&log, reason));
        let _restarted = instance();
        sleep(3 * HOUR).await;
        let after = listed(&store).await;
        assert_eq!((after.attempt, listing::stuck(&after)), (before.attempt, Some(reason)));
        assert!(logged > 0 && reports(&log, reason) >= logged + 3, "{}", log.text());

        let operator = IdempotencyLayer::new(store.clone());
        assert_eq!(operator.settle_step(&id("k"), "payout", &()).await.unwrap(), Settled::Done);
        assert_eq!(listing::stuck(&listed(&store).await), None);
        sleep(MINUTE + MINUTE / 60).await;
        assert_eq!(fate(&operator).await, "stored");
    }
}

#[tokio::test(start_paused = true)]
async fn a_settled_result_of_the_wrong_type_is_stuck_until_it_is_corrected() {
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone()).recover_from("order", fulfil);
    send::<1, _>(&layer, order).await;
    assert_eq!(layer.settle_step(&id("k"), "payout", "no unit").await.unwrap(), Settled::Done);
    sleep(3 * HOUR).await;
    let stuck = listed(&store).await;
    assert_eq!((stuck.attempt, listing::stuck(&stuck)), (3, Some("wrong-result")));
    assert_eq!(layer.settle_step(&id("k"), "payout", &()).await.unwrap(), Settled::Done);
    sleep(MINUTE / 60).await;
    assert_eq!(fate(&layer).await, "stored");
}

#[tokio::test(start_paused = true)]
async fn step_result_rejects_a_settled_result_of_the_wrong_type_and_makes_a_correct_one_permanent() {
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone()).recover("refunds", async |attempt| {
        attempt.step_result::<u32>("payout").await?;
        Err("the mail server is down".into())
    });
    send::<1, _>(&layer, order).await;
    assert_eq!(layer.settle_step(&id("k"), "payout", "no number").await.unwrap(), Settled::Done);
    sleep(2 * MINUTE).await;
    assert_eq!(listing::stuck(&listed(&store).await), Some("wrong-result"));
    assert_eq!(layer.settle_step(&id("k"), "payout", &7).await.unwrap(), Settled::Done);
    sleep(2 * MINUTE).await;
    assert!(layer.settle_step(&id("k"), "payout", &8).await.unwrap_err().is_rejected());
}

#[tokio::test(start_paused = true)]
async fn a_longer_repeat_steps_for_restarts_the_recovery() {
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone()).repeat_steps_for(MINUTE).recover_from("order", fulfil);
    send::<1, _>(&layer, order).await;
    sleep(HOUR).await;
    drop(layer);
    let pay = async |attempt, ()| step(&attempt, "payout", &Runs::default()).await.and(CREATED);
    let layer = resumable(store).recover_from("order", pay);
    sleep(MINUTE).await;
    assert_eq!(fate(&layer).await, "stored");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_can_do_without_an_old_step_keeps_trying() {
    let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
    let layer = resumable(store.clone()).repeat_steps_for(MINUTE).recover("refunds", async |attempt| {
        (attempt.number() > 5).then_some(()).ok_or("the lookup at the gateway has failed")?;
        attempt.skip_step("payout");
        Ok(http::Response::builder().status(410).body("".into())?)
    });
    send::<1, _>(&layer, order).await;
    sleep(3 * HOUR).await;
    assert_eq!((fate(&layer).await, log.events("key_stuck", &[]).len()), ("stored", 0));

    let optional = async |attempt: Attempt, ()| {
        failing(&attempt, "payout", 502).await.unwrap_or_else(|_| attempt.skip_step("payout"));
        CREATED
    };
    let layer = in_memory().on_abandoned(OnAbandoned::Refuse).recover_from("order", optional);
    send::<1, _>(&layer, order).await;
    sleep(10 * MINUTE).await;
    assert_eq!(fate(&layer).await, "stored");
}

#[tokio::test(start_paused = true)]
async fn a_recover_function_that_needs_an_old_step_runs_once_and_then_once_for_each_command() {
    let (log, _guard) = Log::start();
    let store = Arc::new(MemoryStore::new());
    let layer = resumable(store.clone()).repeat_steps_for(MINUTE).recover("refunds", async |attempt| {
        attempt.step("payout", async |_| Ok::<_, String>(())).await?;
        Ok(http::Response::default())
    });
    send::<1, _>(&layer, order).await;
    sleep(HOUR).await;
    let key = listed(&store).await;
    assert_eq!((key.attempt, listing::stuck(&key), reports(&log, "step-too-old")), (2, Some("step-too-old"), 1));
    assert_eq!(layer.resume(&id("k")).await.unwrap(), Settled::Done);
    sleep(HOUR).await;
    let key = listed(&store).await;
    assert_eq!((key.attempt, listing::stuck(&key)), (4, Some("step-too-old")));
}

#[tokio::test(start_paused = true)]
async fn under_refuse_a_finished_or_optional_step_does_not_make_a_failing_recovery_stuck() {
    let fulfil = async |attempt: Attempt, ()| {
        failing(&attempt, "mail", 502).await.unwrap_or_else(|_| attempt.skip_step("mail"));
        step(&attempt, "payout", &Runs::default()).await.and(FAILED)
    };
    let (log, _guard) = Log::start();
    let layer = in_memory().on_abandoned(OnAbandoned::Refuse).recover_from("order", fulfil);
    let handler =
        async move |attempt: Attempt| fulfil(attempt.clone(), attempt.decide("order", async || Ok(())).await?).await;
    assert_eq!(send(&layer, handler).await, [500]);
    sleep(HOUR).await;
    assert_eq!((log.events("key_stuck", &[]).len(), fate(&layer).await), (0, "interrupted"));
}

#[tokio::test(start_paused = true)]
async fn a_key_is_no_longer_reported_as_blocked_after_a_deployment_that_allows_reruns() {
    for has_step in [true, false] {
        let store = Arc::new(MemoryStore::new());
        let layer = resumable(store.clone()).on_abandoned(OnAbandoned::Refuse).recover_from("order", fulfil);
        if has_step {
            send::<1, _>(&layer, order).await
        } else {
            send(&layer, interrupted).await
        };
        sleep(10 * MINUTE).await;
        assert_eq!(listing::stuck(&listed(&store).await), Some("blocked"));
        drop(layer);
        let (log, _guard) = Log::start();
        let _deployed = resumable(store).recover_from("order", fulfil);
        sleep(HOUR).await;
        assert_eq!(reports(&log, "blocked"), 0, "{has_step}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_recovery_the_reason_says_whether_the_keys_own_layer_blocks_its_retries() {
    for (policy, reason) in [(OnAbandoned::Refuse, "blocked"), (OnAbandoned::Rerun, "no-recovery")] {
        let store = Arc::new(MemoryStore::new());
        let layer = resumable(store.clone()).on_abandoned(policy);
        // This clone shares the scan.
        let _other = tower::Layer::layer(&layer.clone().on_abandoned(OnAbandoned::Refuse), ());
        send::<1, _>(&layer, order).await;
        sleep(20 * MINUTE + MINUTE / 2).await;
        assert_eq!(listing::stuck(&listed(&store).await), Some(reason));
        let _scan_that_blocks_nothing = tower::Layer::layer(&resumable(store.clone()), ());
        sleep(MINUTE / 4).await;
        assert_eq!(listing::stuck(&listed(&store).await), Some(reason));
    }
}

#[tokio::test(start_paused = true)]
async fn a_function_that_this_process_lacks_gets_an_hour_from_the_time_when_its_recovery_was_due() {
    for (minutes, mark) in [(64, None), (65, Some("no-recovery"))] {
        let store = Arc::new(MemoryStore::new());
        // No other test may use this name, because the scans of a process know each other's functions.
        let elsewhere = resumable(store.clone()).without_search().recover("elsewhere", async |_| Err("unused".into()));
        send::<1, _>(&elsewhere, order).await;
        advance(minutes * MINUTE).await;
        let _service = tower::Layer::layer(&resumable(store.clone()), ());
        sleep(MINUTE / 2).await;
        assert_eq!(listing::stuck(&listed(&store).await), mark, "{minutes}");
    }
}

#[tokio::test(start_paused = true)]
async fn under_ask_a_key_is_stuck_while_the_callback_blocks_its_recovery() {
    for (policy, reason) in [(undecided(), Some("blocked")), (OnAbandoned::ask(async |_| Verdict::Rerun), None)] {
        let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
        let layer = resumable(store.clone()).on_abandoned(policy).recover_from("order", fulfil);
        send::<1, _>(&layer, order).await;
        sleep(HOUR).await;
        let key = listed(&store).await;
        assert_eq!((key.attempt, listing::stuck(&key), reports(&log, "blocked")), (4, reason, reason.iter().count()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_key_without_steps_is_reported() {
    for (policy, is_blocked) in [(OnAbandoned::Refuse, true), (undecided(), true), (OnAbandoned::Rerun, false)] {
        for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
            let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
            let layer = set_up(IdempotencyLayer::new(store.clone())).scope(|_| Some("tenant".into()));
            let layer = layer.on_abandoned(policy.clone()).retention(Duration::MAX);
            // This clone shares the scan.
            let other = layer.clone().on_abandoned(OnAbandoned::Refuse);
            let _service = tower::Layer::layer(&other, ());
            send::<1, _>(&layer, interrupted).await;
            sleep(10 * MINUTE).await;
            assert_eq!(reports(&log, "blocked"), usize::from(is_blocked), "{policy:?}");
            assert_eq!(listing::stuck(&listed(&store).await), is_blocked.then_some("blocked"));
            assert_eq!(layer.resume(&id("k")).await.unwrap(), Settled::Done);
            sleep(2 * HOUR).await;
            assert_eq!((reports(&log, "blocked"), listing::stuck(&listed(&store).await)), (is_blocked.into(), None));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_without_a_key_or_a_decision_is_stuck() {
    for has_key in [true, false] {
        let store = Arc::new(MemoryStore::new());
        let layer = resumable(store.clone()).guard_keyless().recover_from("order", fulfil);
        let handler = async move |attempt| if has_key { fulfil(attempt, ()).await } else { order(attempt).await };
        let app = Router::new().route("/", post(handler)).route_layer(layer);
        assert_eq!(request(&app, "/", has_key.then_some("k")).await, 502);
        sleep(7 * MINUTE).await;
        let key = listed(&store).await;
        assert_eq!((key.attempt, listing::stuck(&key)), (1, Some("no-recovery")));
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_scan_a_blocked_retry_is_logged_with_its_key_hash() {
    for policy in [OnAbandoned::Refuse, undecided()] {
        let (log, _guard) = Log::start();
        let layer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("tenant".into()));
        assert_eq!(send(&layer.on_abandoned(policy.clone()), interrupted).await, [502, 409]);
        let once = Once::new(MemoryStore::new()).on_abandoned(policy);
        for _ in 0..2 {
            once.key("tenant", "k").run(async |_| Err::<(), _>("timeout")).await.unwrap_err();
        }
        assert_eq!(log.events("retry_blocked", &["WARN", &id("k").key_hash()]).len(), 2, "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_key_is_stuck_only_if_the_work_around_it_cannot_finish_it() {
    // Whether the outer work has a recovery, for how long a step is repeated, and the mark after three hours.
    for (has_recovery, repeats_for, mark) in
        [(true, 23 * HOUR, None), (true, HOUR, Some("no-recovery")), (false, 23 * HOUR, Some("no-recovery"))]
    {
        let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
        let once = Once::new(store.clone()).resumable().repeat_steps_for(repeats_for);
        let hash = once.key("payouts", "anna").id().unwrap().key_hash();
        let pay = move |_, (): ()| {
            let run = once.key("payouts", "anna").run(async |attempt| failing(&attempt, "payout", 502).await);
            async { status(if run.await.is_ok() { 201 } else { 502 }) }
        };
        let layer = if has_recovery { in_memory().recover_from("order", pay.clone()) } else { in_memory() };
        let handler = async move |attempt: Attempt| {
            attempt.decide("order", async || Ok::<_, ()>(())).await.unwrap();
            pay(attempt, ()).await
        };
        assert_eq!(send(&layer, handler.clone()).await, [502]);
        sleep(3 * HOUR).await;
        let is_logged = !log.events("key_stuck", &[&hash]).is_empty();
        assert_eq!((listing::stuck(&listed(&store).await), is_logged), (mark, mark.is_some()), "{repeats_for:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_key_with_a_settled_step_is_stuck_only_after_an_attempt_has_rejected_the_result() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::new(store.clone()).resumable();
    let payout = once.key("payouts", "anna");
    let nested = payout.id().unwrap();
    let handler = async move |_| {
        let paid = payout.run(async |attempt| failing(&attempt, "payout", 502).await).await;
        status(if paid.is_ok() { 201 } else { 502 })
    };
    let layer = in_memory();
    assert_eq!(send(&layer, handler.clone()).await, [502]);
    assert_eq!(once.settle_step(&nested, "payout", "no unit").await.unwrap(), Settled::Done);
    sleep(10 * MINUTE).await;
    assert_eq!(listing::stuck(&listed(&store).await), None);
    assert_eq!(send(&layer, handler).await, [502]);
    sleep(10 * MINUTE).await;
    assert_eq!(listing::stuck(&listed(&store).await), Some("no-recovery"));
}
