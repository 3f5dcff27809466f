//! In resumable mode, no response is stored while a step has failed or is unresolved.

use crate::engine::harness::*;

/// The statuses that an error type may choose, and what the client gets then.
const CHOSEN: [(u16, u16); 9] =
    [(200, 503), (303, 503), (400, 503), (402, 503), (404, 503), (409, 503), (401, 401), (429, 429), (500, 500)];

#[tokio::test(start_paused = true)]
async fn passing_on_an_error_leaves_the_work_half_done_whatever_its_status_is() {
    for (code, sent) in CHOSEN {
        for call in ["the charge", "a later step", "a later item", "a later decision"] {
            let (layer, charges) = (in_memory(), Runs::default());
            let own = charges.clone();
            let handler = async move |attempt: Attempt| {
                let reply = if attempt.is_rerun() { Ok(()) } else { Err(status(code)) };
                if call != "the charge" {
                    step(&attempt, "first", &own).await?;
                }
                match call {
                    "a later item" => attempt.item("second", async |_| reply).await?,
                    "a later decision" => attempt.decide("second", async || reply).await?,
                    _ => attempt.step("second", async |_| reply).await?,
                }
                CREATED
            };
            assert_eq!(send(&layer, handler).await, [sent, 201], "{code} from {call}");
            assert_eq!(charges.total(), usize::from(call != "the charge"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_of_the_engine_is_not_stored_as_a_success() {
    let layer = in_memory().max_steps(1);
    let handler = async |attempt: Attempt| {
        step(&attempt, "charge", &Runs::default()).await.unwrap();
        step(&attempt, "book", &Runs::default()).await.unwrap_err();
        StatusCode::SEE_OTHER
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([503], "interrupted"));
}

#[tokio::test(start_paused = true)]
async fn the_log_says_how_to_make_a_failure_final() {
    let (log, _guard) = Log::start();
    assert_eq!(send(&in_memory(), async |attempt| failing(&attempt, "charge", 402).await).await, [503]);
    assert_eq!(log.events("step_failed", &["WARN", "charge", "skip_step"]).len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn a_success_does_not_pass_over_a_step_of_an_earlier_attempt() {
    for reply in [Ok(()), Err(())] {
        for outcome in [None, Some(Outcome::Done)] {
            let layer = in_memory();
            let handler = async move |attempt: Attempt| {
                if attempt.is_rerun() {
                    return (outcome, "already paid").into_response();
                }
                drop(attempt.step("charge", async |_| reply).await);
                FAILED.into_response()
            };
            assert_eq!((send(&layer, handler).await, fate(&layer).await), ([500, 503], "interrupted"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_step_begins_after_a_failure_and_the_error_names_the_cure() {
    for is_item in [false, true] {
        let (layer, charges) = (in_memory(), Runs::default());
        let own = charges.clone();
        let handler = async move |attempt: Attempt| {
            failing(&attempt, "first gateway", 502).await.unwrap_err();
            let charge = async |_| Ok::<_, String>(own.count());
            let name = "second gateway";
            let refused = if is_item { attempt.item(name, charge).await } else { attempt.step(name, charge).await };
            let Err(StepError::Changed(why)) = refused else { panic!("{refused:?}") };
            assert!(why.contains("\"first gateway\"") && why.contains("Ok(Err("), "{why}");
            CREATED
        };
        assert_eq!((send(&layer, handler).await, charges.total()), ([503], 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_settled_by_a_repeat_by_skipping_or_by_the_step_around_it() {
    for way in ["repeat", "skip", "enclose"] {
        let layer = in_memory();
        let handler = async move |attempt: Attempt| {
            let mail = failing(&attempt, "mail", 502);
            match way {
                "enclose" => attempt.step("notify", async |_| Ok(mail.await.is_ok())).await.map(drop)?,
                "repeat" => mail.await.or(Ok(())).and(step(&attempt, "mail", &Runs::default()).await).map(drop)?,
                _ => mail.await.unwrap_or_else(|_| attempt.skip_step("mail")),
            }
            step(&attempt, "ship", &Runs::default()).await.and(CREATED)
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([201], "stored"), "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_optional_step_that_only_the_retry_needs_does_not_block_the_key() {
    let layer = in_memory();
    let handler = async |attempt: Attempt| {
        if !attempt.is_rerun() {
            failing(&attempt, "charge", 500).await?;
        }
        // It is refused, because it comes before the charge of the first attempt.
        let warmed = step(&attempt, "warm the cache", &Runs::default()).await;
        assert!(matches!(warmed, Err(StepError::Changed(_))));
        attempt.skip_step("warm the cache");
        step(&attempt, "charge", &Runs::default()).await.and(CREATED)
    };
    assert_eq!((send(&layer, handler).await, fate(&layer).await), ([500, 201], "stored"));
}

#[tokio::test(start_paused = true)]
async fn once_stores_no_result_over_a_failed_step() {
    let once = Once::new(MemoryStore::new()).resumable();
    let work = async |attempt: Attempt| Ok::<_, ()>(failing(&attempt, "charge", 502).await.is_ok());
    assert!(matches!(once.key("tenant", "k").run(work).await, Err(OnceError::Refused(Rejection::NotCommitted))));
}
