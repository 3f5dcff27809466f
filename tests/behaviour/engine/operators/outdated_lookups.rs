//! An operator's lookup stays valid until an attempt may have had a side effect that the lookup has missed.

use tower_idempotency::{listing, store::StoreError};

use crate::engine::harness::*;

const LOST: Row<'_> = ("decide order; step hold; step a { fail }", "ran order, ran hold, ran a, 500");
const LOST_AGAIN: Row<'_> = (LOST.0, "ran a, 500");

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
    let replays = ("decide order; step hold; fail", "500");
    for (mode, retry, is_valid) in [
        (RESUMABLE, replays, true),
        (RESUMABLE, ("step hold; decide new; fail", "ran new, 500"), true),
        (RESUMABLE, ("step hold; item new; fail", "ran new, 500"), false),
        (RESUMABLE, ("step hold; once new; fail", "ran new, 500"), false),
        (RESUMABLE, ("step hold; once new { fail }", "ran new, 500"), false),
        (RESUMABLE, ("step hold; unpolled_once new; respond 404", "503"), false),
        (RECOMMENDED, replays, false),
    ] {
        let scenario = check(mode, &[LOST]).await.with_once(Once::new(MemoryStore::new()).resumable());
        let operator = scenario.operator().as_of(&scenario.record().await);
        scenario.check(&[retry]).await;
        assert_eq!(is_accepted(operator.resume(&id("k")).await), is_valid, "{mode:?}, {retry:?}");
        assert!(is_accepted(operator.retract_step(&id("k"), "a").await), "{mode:?}, {retry:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_recover_function_outdates_a_lookup_without_calling_a_step() {
    for (mode, recovery, is_valid) in [
        (RESUMABLE.with_recover_from(), "recover_from { step hold; decide new { fail } }", true),
        (RESUMABLE.with_recover(), "recover { step hold; decide new { fail } }", false),
    ] {
        let scenario = check(mode, &[LOST]).await;
        let operator = scenario.operator().as_of(&scenario.record().await);
        scenario.check(&[(recovery, "ran new, not stored")]).await;
        assert_eq!(is_accepted(operator.resume(&id("k")).await), is_valid, "{recovery}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_counts_from_1_again_after_the_store_has_lost_it_can_be_looked_up() {
    let scenario = check(RESUMABLE, &[LOST, ("step hold; store loses record; item b { fail }", "ran b, 500")]).await;
    let record = scenario.record().await;
    assert_eq!(record.attempt, 1);
    assert!(is_accepted(scenario.operator().as_of(&record).retract_step(&id("k"), "b").await));
}

#[tokio::test(start_paused = true)]
async fn a_result_warns_of_replacing_a_retraction_only_if_the_lookup_may_have_missed_it() {
    for (is_listed_again, warnings) in [(false, 1), (true, 0)] {
        let (log, _guard) = Log::start();
        let scenario = check(RESUMABLE, &[LOST]).await;
        let older = scenario.operator().as_of(&scenario.record().await);
        assert!(is_accepted(older.retract_step(&id("k"), "a").await));
        let operator = if is_listed_again { older.as_of(&scenario.record().await) } else { older };
        assert!(is_accepted(operator.settle_step(&id("k"), "a", &()).await));
        assert_eq!(log.events("finding_replaced", &[]).len(), warnings);
    }
}

#[tokio::test(start_paused = true)]
async fn a_result_replaces_no_retraction_once_the_step_has_been_called_again() {
    let (log, _guard) = Log::start();
    let scenario = check(RESUMABLE, &[LOST]).await;
    assert!(is_accepted(scenario.operator().retract_step(&id("k"), "a").await));
    scenario.check(&[LOST_AGAIN]).await;
    let operator = scenario.operator().as_of(&scenario.record().await);
    assert!(is_accepted(operator.resume(&id("k")).await));
    assert!(is_accepted(operator.settle_step(&id("k"), "a", &()).await));
    assert_eq!(log.events("finding_replaced", &[]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_settled_step_can_be_retracted_only_after_a_lookup_that_shows_its_result() {
    let scenario = check(RESUMABLE, &[LOST]).await;
    let older = scenario.operator().as_of(&scenario.record().await);
    assert!(is_accepted(older.settle_step(&id("k"), "a", &()).await));
    assert!(!is_accepted(older.retract_step(&id("k"), "a").await));
    assert!(is_accepted(older.as_of(&scenario.record().await).retract_step(&id("k"), "a").await));
    scenario.check(&[LOST_AGAIN]).await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_calls_every_unfinished_step_adds_nothing_to_the_record() {
    let scenario = check(RESUMABLE, &[LOST]).await;
    let before = scenario.record().await.steps;
    scenario.check(&[LOST_AGAIN]).await;
    assert_eq!(scenario.record().await.steps, before);
}

/// Without a start time, the CLI warns that the record may lack a step.
#[tokio::test(start_paused = true)]
async fn a_listed_step_has_a_start_time() {
    for mode in [PLAIN, RECOMMENDED] {
        let scenario = check(mode, &[LOST]).await;
        let entries = listing::entries(&id("k"), &scenario.record().await, &[]).unwrap();
        assert_eq!((&*entries[2].name, entries[2].began.is_some()), ("a", true));
    }
}
