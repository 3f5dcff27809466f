//! A step that an earlier attempt started is unresolved until the current attempt replays or skips it.

use std::future::pending;

use tower_idempotency::store::StoredStep;

use crate::engine::harness::*;

type Handled = Result<StatusCode, StatusCode>;

const OK: Result<(), ()> = Ok(());
const LOST: Result<(), ()> = Err(());
const CREATED: Handled = Ok(StatusCode::CREATED);
const FAILED: Handled = Err(StatusCode::INTERNAL_SERVER_ERROR);

fn failed<E>(_: E) -> StatusCode {
    StatusCode::INTERNAL_SERVER_ERROR
}

fn recommended<S: Store>(store: S) -> IdempotencyLayer<S> {
    rerunning(store).recommended()
}

/// Returns a layer whose key `k` was interrupted after its step or item `charge` had ended in this way.
async fn interrupted(is_item: bool, reply: Result<(), ()>) -> IdempotencyLayer<MemoryStore> {
    let layer = recommended(MemoryStore::new());
    let first = async move |attempt: Attempt| {
        let charge = async |_| reply;
        drop(if is_item { attempt.item("charge", charge).await } else { attempt.step("charge", charge).await });
        FAILED
    };
    assert_eq!(send(&layer, first).await, [500]);
    layer
}

#[tokio::test(start_paused = true)]
async fn each_step_is_in_the_record_before_its_work_begins() {
    let store = Arc::new(MemoryStore::new());
    let layer = recommended(store.clone());
    let handler = async move |attempt: Attempt| {
        let last = async |_| {
            let steps = store.lookup(&id("k")).await.unwrap().unwrap().decode_steps().unwrap();
            Ok::<_, ()>(steps.last().map(StoredStep::name).unwrap().to_owned())
        };
        for name in ["screen", "charge"] {
            assert_eq!(attempt.step(name, last).await.unwrap(), name);
        }
        assert_eq!(attempt.item("line 1", last).await.unwrap(), "line 1");
    };
    assert_eq!(send(&layer, handler).await, [200]);
}

#[tokio::test(start_paused = true)]
async fn no_refusal_is_final_before_the_attempt_has_come_back_to_the_charge() {
    for (is_item, reply) in [(false, OK), (false, LOST), (true, OK), (true, LOST)] {
        for status in [400, 402, 403, 404, 409, 422] {
            let ((log, _guard), layer) = (Log::start(), interrupted(is_item, reply).await);
            for _ in 0..2 {
                assert_eq!(send(&layer, async move |_| StatusCode::from_u16(status).unwrap()).await, [503]);
                // The warning is logged once a minute.
                advance(HOUR / 60).await;
            }
            assert_eq!(log.events("step_not_replayed", &["WARN", "step=\"charge\"", "skip_step"]).len(), 2);
            assert!(matches!(layer.status(&id("k")).await.unwrap(), KeyStatus::Interrupted));
            let comes_back = async |attempt: Attempt| attempt.step("charge", async |_| OK).await.map_err(failed);
            assert_eq!(send(&layer, comes_back).await, [200]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_with_only_a_recovery_function_stores_no_error_over_a_charge_either() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).recover("payments", |_| pending());
    let handler = async |attempt: Attempt| match attempt.number() {
        1 => (Outcome::Interrupted, attempt.step("charge", async |_| LOST).await.map_err(failed)).into_response(),
        2 => StatusCode::CONFLICT.into_response(),
        3 => FAILED.into_response(),
        _ => attempt.step("charge", async |_| OK).await.map_err(failed).and(CREATED).into_response(),
    };
    assert_eq!(send(&layer, handler).await, [500, 503, 500, 201]);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_asks_for_the_same_key_again_reaches_the_client_and_is_not_stored() {
    let layer = interrupted(false, LOST).await;
    for status in [307, 401, 429] {
        assert_eq!(send(&layer, async move |_| StatusCode::from_u16(status).unwrap()).await, [status]);
    }
    assert_eq!(send(&layer, async |_| (StatusCode::CONFLICT, [("retry-after", "1")])).await, [409]);
    assert_eq!(send(&layer, async |_| CREATED).await, [201]);
}

#[tokio::test(start_paused = true)]
async fn an_outcome_or_a_skipped_step_makes_a_refusal_final() {
    let ((log, _guard), layer) = (Log::start(), interrupted(false, LOST).await);
    assert_eq!(send(&layer, async |_| (StatusCode::GONE, Outcome::Done, "")).await, [410]);
    assert_eq!(log.events("stored_over_unresolved_step", &["WARN", "step=\"charge\""]).len(), 1);
    let skips = async |attempt: Attempt| (attempt.skip_step("charge"), StatusCode::GONE).1;
    assert_eq!(send(&interrupted(false, LOST).await, skips).await, [410]);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_leaves_the_key_half_done_does_not_look_final() {
    for outcome in [Outcome::NothingDone, Outcome::Interrupted] {
        let handler = async move |attempt: Attempt| {
            attempt.step("charge", async |_| OK).await.unwrap();
            (StatusCode::CONFLICT, outcome, "sold out")
        };
        assert_eq!(send(&recommended(MemoryStore::new()), handler).await, [503]);
    }
    let once = Once::from(interrupted(false, LOST).await);
    let charged = once.key("jobs", "k").run(async |attempt| attempt.step("charge", async |_| LOST).await);
    assert!(matches!(charged.await, Err(OnceError::Failed(_))));
    let refused = once.key("jobs", "k").run(async |_| LOST).nothing_done_if(|()| true).await;
    assert!(matches!(refused, Err(OnceError::Refused(Rejection::NotCommitted))));
}

#[tokio::test(start_paused = true)]
async fn a_new_step_does_not_begin_over_an_unfinished_one() {
    let (layer, calls) = (interrupted(false, LOST).await, Runs::default());
    let own = calls.clone();
    let renamed = async move |attempt: Attempt| {
        let capture = attempt.step("capture", async |_| Ok::<_, ()>(own.count())).await;
        let Err(StepError::Changed(why)) = capture else { panic!("{capture:?}") };
        assert!(why.contains("\"charge\"") && why.contains("\"capture\"") && !why.contains(" finished"), "{why}");
        FAILED
    };
    assert_eq!((send(&layer, renamed).await, calls.total()), ([500], 0));
}

#[tokio::test(start_paused = true)]
async fn a_debt_outlives_the_step_around_it() {
    let handler = async |attempt: Attempt| {
        let pay =
            async |_| if attempt.is_rerun() { OK } else { attempt.step("charge", async |_| LOST).await.map_err(drop) };
        attempt.step("pay", pay).await.map_err(failed).and(Handled::Err(StatusCode::CONFLICT))
    };
    assert_eq!(send(&recommended(MemoryStore::new()), handler).await, [500, 503, 503]);
}

#[tokio::test(start_paused = true)]
async fn a_success_that_may_be_right_is_kept_and_logged() {
    // "Already paid" before the step, and a loop over the items that are still open.
    for (is_item, reply) in [(false, OK), (false, LOST), (true, LOST)] {
        let ((log, _guard), layer) = (Log::start(), interrupted(is_item, reply).await);
        assert_eq!(send(&layer, async |_| CREATED).await, [201; 2]);
        let codes = ["step_left_out", "stored_over_unresolved_step", "step_overtaken"];
        let warnings = codes.map(|code| log.events(code, &["WARN", "step=\"charge\""]).len());
        assert_eq!(warnings, if reply == OK { [1, 0, 0] } else { [0, 1, 0] });
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_goes_on_with_its_open_items_may_end_with_a_refusal() {
    let next_item = async |attempt: Attempt| attempt.item("other", async |_| LOST).await.map_err(|_| StatusCode::GONE);
    assert_eq!(send(&interrupted(true, OK).await, next_item).await, [410; 2]);
    assert_eq!(send(&interrupted(true, LOST).await, next_item).await, [503]);
}

#[tokio::test(start_paused = true)]
async fn an_optional_step_that_has_failed_may_be_left_out() {
    let handler = async |attempt: Attempt| {
        if !attempt.is_rerun() {
            let _ = attempt.step("warm the cache", async |_| LOST).await;
        }
        attempt.step("charge", async |_| if attempt.is_rerun() { OK } else { LOST }).await.map_err(failed)?;
        attempt.step("send the ticket", async |_| OK).await.map_err(failed).and(CREATED)
    };
    assert_eq!(send(&recommended(MemoryStore::new()), handler).await, [500, 201]);
}

#[tokio::test(start_paused = true)]
async fn a_step_that_has_failed_in_a_join_is_not_taken_for_optional() {
    let handler = async |attempt: Attempt| {
        if attempt.is_rerun() {
            ["screen", "notify"].into_iter().for_each(|name| attempt.skip_step(name));
            return attempt.step("debit", async |_| OK).await.map_err(failed);
        }
        let other = async {
            attempt.step("screen", async |_| (sleep(HOUR / 60).await, OK).1).await?;
            attempt.step("notify", async |_| OK).await
        };
        let charge = attempt.step("charge", async |_| (sleep(HOUR / 120).await, LOST).1);
        tokio::join!(charge, other).0.map_err(failed)
    };
    assert_eq!(send(&recommended(MemoryStore::new()), handler).await, [500; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_comes_after_the_gateway_has_forgotten_the_key_repeats_no_step() {
    for (hours, status, errors) in [(22, 200, 0), (24, 500, 1)] {
        let ((log, _guard), layer) = (Log::start(), interrupted(false, LOST).await);
        advance(hours * HOUR).await;
        let comes_back = async |attempt: Attempt| attempt.step("charge", async |_| OK).await.map_err(failed);
        assert_eq!(send(&layer, comes_back).await, [status]);
        assert_eq!(log.events("step_too_old", &["step=\"charge\""]).len(), errors);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_that_lasts_unusually_long_is_logged_once() {
    for (minutes, warnings) in [(1, 0), (30, 1)] {
        let (log, _guard) = Log::start();
        send::<1, _>(&IdempotencyLayer::new(MemoryStore::new()), async move |_| sleep(minutes * HOUR / 60).await).await;
        assert_eq!(log.events("run_slow", &["WARN"]).len(), warnings);
    }
}
