//! A resumable layer knows whether side effects have started, so it does not have to guess that from the status.

use std::future::pending;

use axum::Extension;

use crate::engine::harness::*;

const FAILURES: [u16; 5] = [408, 500, 502, 503, 504];
const REFUSALS: [u16; 6] = [400, 402, 404, 409, 410, 422];

#[tokio::test(start_paused = true)]
async fn any_error_before_an_effect_frees_the_key() {
    for code in FAILURES.into_iter().chain(REFUSALS).chain([401, 429]) {
        let layer = in_memory();
        assert_eq!(send(&layer, async move |_| status(code)).await, [code]);
        assert_eq!(fate(&layer).await, "free", "{code}");

        let checking = async move |attempt: Attempt| {
            attempt.decide("price", async || Ok(5)).await?;
            attempt.decide("stock", async || Err::<(), _>(status(code))).await.and(CREATED)
        };
        assert_eq!(send(&layer, checking).await, [code]);
        assert_eq!(fate(&layer).await, "free", "{code} from a decision");
    }
}

#[tokio::test(start_paused = true)]
async fn the_failure_of_an_extractor_is_not_stored() {
    let layer = in_memory();
    let app = Router::new().route("/", post(async |_: Extension<u8>| StatusCode::CREATED)).route_layer(layer.clone());
    assert_eq!(request(&app, "/", Some("k")).await, 500);
    assert_eq!(request(&app.layer(Extension(7_u8)), "/", Some("k")).await, 201);
}

#[tokio::test(start_paused = true)]
async fn after_a_step_a_refusal_is_stored_without_a_warning_and_a_failure_is_not() {
    for code in FAILURES.into_iter().chain(REFUSALS).chain([401, 429]) {
        let (layer, charges) = (in_memory().without_search().without_purge(), Runs::default());
        let ((log, _guard), own) = (Log::start(), charges.clone());
        let handler = async move |attempt: Attempt| step(&attempt, "charge", &own).await.map(|_| status(code));
        assert_eq!((send(&layer, handler).await, charges.total()), ([code, code], 1));
        let is_final = REFUSALS.contains(&code);
        assert_eq!(fate(&layer).await, if is_final { "stored" } else { "interrupted" }, "{code}");
        assert!(!is_final || log.lines(&["WARN"]).is_empty(), "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_frees_the_key_after_an_interruption_that_had_no_effect() {
    let layer = in_memory();
    let handler = async |attempt: Attempt| match attempt.number() {
        1 => (StatusCode::BAD_GATEWAY, Outcome::Interrupted).into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([502, 404], "free"));
}

#[tokio::test(start_paused = true)]
async fn a_validation_error_is_stored_after_a_retry_has_skipped_the_steps_of_the_first_attempt() {
    let layer = in_memory();
    let handler = async |attempt: Attempt| {
        if !attempt.is_rerun() {
            failing(&attempt, "notify", 502).await?;
        }
        attempt.skip_step("notify");
        Reply::Ok(StatusCode::UNPROCESSABLE_ENTITY)
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([502, 422], "stored"));
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_has_not_read_the_steps_frees_nothing() {
    use tower_idempotency::testing::{Fault, Faulty, Operation};

    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = resumable(store.clone());
    let handler = async |attempt: Attempt| failing(&attempt, "charge", 502).await.and(CREATED);
    assert_eq!(send(&layer, handler).await, [502]);
    store.fail_next(Operation::Lookup, Fault::BeforeEffect);
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([503], "interrupted"));
}

#[tokio::test(start_paused = true)]
async fn a_stated_outcome_takes_precedence() {
    let layer = in_memory();
    let handler = async |attempt: Attempt| {
        attempt.decide("stock", async || Err::<(), _>(())).await.unwrap_err();
        (StatusCode::CONFLICT, Outcome::Done)
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([409], "stored"));
}

#[tokio::test(start_paused = true)]
async fn the_order_of_the_set_ups_does_not_matter() {
    let layer = in_memory().recommended();
    assert_eq!((send(&layer, async |_| FAILED).await, fate(&layer).await), ([500], "free"));
}

#[tokio::test(start_paused = true)]
async fn a_run_is_interrupted_after_30_minutes_unless_another_limit_is_set() {
    let slow = |minutes| async move |_| sleep(minutes * MINUTE).await;
    assert_eq!(send(&in_memory(), slow(29)).await, [200]);
    let layer = in_memory();
    assert!(send::<1, _>(&layer, slow(31)).await[0] >= 500);
    assert_eq!(fate(&layer).await, "interrupted");
    assert_eq!(send(&in_memory().run_timeout(Duration::MAX), slow(31)).await, [200]);
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_repeat_a_step_whose_key_the_gateway_may_have_forgotten() {
    let (layer, charges) = (in_memory(), Runs::default());
    assert_eq!(send(&layer, async |attempt| failing(&attempt, "charge", 502).await).await, [502]);
    advance(24 * 60 * MINUTE).await;
    let own = charges.clone();
    let retry = async move |attempt| step(&attempt, "charge", &own).await.and(CREATED);
    assert_eq!((send(&layer, retry).await, charges.total(), fate(&layer).await), ([500], 0, "interrupted"));
}

#[tokio::test(start_paused = true)]
async fn an_error_of_once_frees_its_key_only_before_an_effect() {
    let once = Once::new(MemoryStore::new()).resumable();
    let run = async |has_step: bool| {
        let work = async move |attempt: Attempt| {
            if has_step {
                failing(&attempt, "charge", 502).await.unwrap_err();
            }
            Err::<(), _>(attempt.number())
        };
        let Err(OnceError::Failed(number)) = once.key("tenant", "k").run(work).await else { panic!() };
        number
    };
    assert_eq!([run(false).await, run(false).await, run(true).await, run(false).await], [1, 1, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_called_nothing_leaves_its_key_free_under_refuse() {
    for trouble in [Some(Fault::HangBefore), Some(Fault::HangAfter), None] {
        let (store, runs, payouts) = (Arc::new(Faulty::new(MemoryStore::new())), Runs::default(), Runs::default());
        trouble.inspect(|fault| store.fail_next(Operation::Renew, *fault));
        let own = payouts.clone();
        let handler = async move |attempt: Attempt| {
            let hangs = trouble.is_none() && runs.count() == 1;
            attempt.decide("order", async || if hangs { pending().await } else { Ok(()) }).await?;
            step(&attempt, "payout", &own).await.and(CREATED)
        };
        let layer = resumable(store).on_abandoned(OnAbandoned::Refuse);
        assert_eq!((send(&layer, handler).await, payouts.total()), ([503, 201], 1), "{trouble:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_415_after_an_interruption_can_be_corrected_and_an_unreadable_record_runs_nothing() {
    for is_readable in [false, true] {
        let (store, layer) = faulty();
        let layer = layer.agentic_commerce(|_| Some("tenant".into()));
        interrupt(&layer, "k").await;
        if !is_readable {
            store.fail_all(Operation::Lookup, Fault::BeforeEffect);
        }
        let unsupported = async |_| Ok(Response::builder().status(415).body(Full::default()).unwrap());
        assert_eq!(call(&layer, "k", unsupported).await.unwrap().status, if is_readable { 415 } else { 503 });
        store.heal();
        assert_eq!(charge(&layer, "k", &Charges::free()).await.text(), "charge 1");
    }
}
