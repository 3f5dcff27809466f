//! An operator's lookup stays valid until an attempt may have had a side effect that the lookup has missed.

use tower_idempotency::{listing, store::StoreError};

use super::app::*;

const ORDER: Action = Decide("order", OK);
const HOLD: Action = Step("hold", OK);
const LOST: (Script, &str) = (&[ORDER, HOLD, Step("a", FAILS)], "order hold a 500");

#[track_caller]
fn is_accepted(command: Result<Settled, StoreError>) -> bool {
    match command {
        Ok(Settled::Done) => true,
        Err(error) if error.is_rejected() => false,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_outdates_the_lookup_of_a_key_unless_it_can_have_had_no_side_effect() {
    const REPLAYS: Script = &[ORDER, HOLD, Fail(500)];
    let rows: [(_, Script, _, _); 8] = [
        (Resumable, REPLAYS, "500", true),
        (Resumable, &[HOLD, Decide("new", OK), Fail(500)], "new 500", true),
        (Resumable, &[HOLD, Item("new", OK), Fail(500)], "new 500", false),
        (Resumable, &[HOLD, Nested(OK), Fail(500)], "nested 500", false),
        (Resumable, &[HOLD, Nested(FAILS)], "nested 500", false),
        (Resumable, &[HOLD, Queue, Fail(404)], "503", false),
        (Recommended, REPLAYS, "500", false),
        (Stacked, REPLAYS, "500", false),
    ];
    for (set_up, script, report, is_valid) in rows {
        let shop = check(set_up, &[LOST]).await;
        let operator = shop.operator().as_of(&shop.record().await);
        assert_eq!(shop.attempt(set_up, script).await, report, "{set_up:?}, {script:?}");
        assert_eq!(is_accepted(operator.resume(&id("k")).await), is_valid, "{set_up:?}, {script:?}");
        assert!(is_accepted(operator.retract_step(&id("k"), "a").await), "{set_up:?}, {script:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_recover_function_outdates_a_lookup_without_calling_a_step() {
    for (set_up, is_valid) in [(Completing, true), (Compensating, false)] {
        let shop = check(set_up, &[LOST]).await;
        let operator = shop.operator().as_of(&shop.record().await);
        assert_eq!(shop.recover(set_up, &[HOLD, Decide("new", FAILS)]).await, "new");
        assert_eq!(is_accepted(operator.resume(&id("k")).await), is_valid, "{set_up:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_counts_from_1_again_after_the_store_has_lost_it_can_be_looked_up() {
    let second = &[HOLD, LoseRecord, Item("b", FAILS)];
    let shop = check(Resumable, &[LOST, (second, "b 500")]).await;
    let record = shop.record().await;
    assert_eq!(record.attempt, 1);
    assert!(is_accepted(shop.operator().as_of(&record).retract_step(&id("k"), "b").await));
}

#[tokio::test(start_paused = true)]
async fn a_result_warns_of_replacing_a_retraction_only_if_the_lookup_may_have_missed_it() {
    for (is_listed_again, warnings) in [(false, 1), (true, 0)] {
        let (log, _guard) = Log::start();
        let shop = check(Resumable, &[LOST]).await;
        let older = shop.operator().as_of(&shop.record().await);
        assert!(is_accepted(older.retract_step(&id("k"), "a").await));
        let operator = if is_listed_again { older.as_of(&shop.record().await) } else { older };
        assert!(is_accepted(operator.settle_step(&id("k"), "a", &()).await));
        assert_eq!(log.events("finding_replaced", &[]).len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn a_result_replaces_no_retraction_once_the_step_has_been_called_again() {
    let (log, _guard) = Log::start();
    let shop = check(Resumable, &[LOST]).await;
    assert!(is_accepted(shop.operator().retract_step(&id("k"), "a").await));
    assert_eq!(shop.attempt(Resumable, LOST.0).await, "a 500");
    let operator = shop.operator().as_of(&shop.record().await);
    assert!(is_accepted(operator.resume(&id("k")).await));
    assert!(is_accepted(operator.settle_step(&id("k"), "a", &()).await));
    assert_eq!(log.events("finding_replaced", &[]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_settled_step_can_be_retracted_only_after_a_lookup_that_shows_its_result() {
    let shop = check(Resumable, &[LOST]).await;
    let older = shop.operator().as_of(&shop.record().await);
    assert!(is_accepted(older.settle_step(&id("k"), "a", &()).await));
    assert!(!is_accepted(older.retract_step(&id("k"), "a").await));
    assert!(is_accepted(older.as_of(&shop.record().await).retract_step(&id("k"), "a").await));
    assert_eq!(shop.attempt(Resumable, LOST.0).await, "a 500");
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_calls_every_unfinished_step_adds_nothing_to_the_record() {
    let shop = check(Resumable, &[LOST]).await;
    let before = shop.record().await.steps;
    assert_eq!(shop.attempt(Resumable, LOST.0).await, "a 500");
    assert_eq!(shop.record().await.steps, before);
}

/// Without a start time, the CLI warns that the record may lack a step.
#[tokio::test(start_paused = true)]
async fn a_listed_step_has_a_start_time_only_if_the_layer_records_intents() {
    for (set_up, has_time) in [(Plain, false), (Recommended, true)] {
        let shop = check(set_up, &[LOST]).await;
        let entries = listing::entries(&id("k"), &shop.record().await, &[]).unwrap();
        assert_eq!((&*entries[2].name, entries[2].began.is_some()), ("a", has_time));
    }
}
