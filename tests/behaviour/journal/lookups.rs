//! An operator's lookup stays valid until an attempt may have had a side effect that the lookup has missed.

use tower_idempotency::store::StoreError;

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
