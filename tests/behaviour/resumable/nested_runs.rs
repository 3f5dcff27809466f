//! When a nested run may start, and what it means for the response of the work around it.

use support::prelude::{Fault, Gate, Operation, Watched};
use tower_idempotency::{
    Settled, StoredResponse,
    store::{Fenced, Lease},
};

use crate::engine::harness::{handlers::*, script::*};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[tokio::test(start_paused = true)]
async fn a_nested_run_starts_only_once_its_intent_and_the_decisions_before_it_are_saved() {
    let cases: &[(&[_], _, _)] = &[
        (&["once anna; decide payee; outage; once bert"], 500, "anna"),
        (&["decide payee; once anna; outage; once bert; fail"], 502, "anna bert"),
        // The write that has timed out may still arrive, and erase the intent.
        (&["skip mail; stall; try { step mail }; once anna"], 500, ""),
        (&["stall; try { once anna }; respond 409"], 409, ""),
    ];
    check(RESUMABLE, cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_that_is_cancelled_during_its_claim_does_not_start_after_the_response() {
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = Once::new(Database::new(2 * SECOND));
    assert_eq!(shop.send("once anna; timeout 1 { once bert }; fail").await, 502);
    sleep(MINUTE).await;
    assert_eq!(shop.take_calls(), "anna");
    assert_eq!((shop.send("once anna; once bert").await, &*shop.take_calls()), (201, "bert"));
}

#[tokio::test(start_paused = true)]
async fn a_spawned_run_starts_although_its_handler_responds_during_a_slow_write() {
    for (slow, gate) in [(Operation::Renew, Gate::BeforeEffect), (Operation::Complete, Gate::AfterEffect)] {
        let store = Watched::new();
        let held = store.hold_next(slow, gate);
        let once = Once::new(Database::new(SECOND));
        let notices = Runs::default();
        let own = notices.clone();
        let handler = async move |_| {
            tokio::spawn(once.key("notices", "anna").run(async move |_| Ok::<_, ()>(own.count())));
            // The run's claim ends before the response, or while that is being stored.
            sleep(if slow == Operation::Renew { 2 * SECOND } else { Duration::ZERO }).await;
            CREATED
        };
        tokio::spawn(async move {
            sleep(3 * SECOND).await;
            drop(held);
        });
        assert_eq!(send(&resumable(store.clone()), handler).await, [201]);
        sleep(MINUTE).await;
        assert_eq!((notices.total(), store.calls(Operation::Renew)), (1, usize::from(slow == Operation::Renew)));
    }
}

#[tokio::test(start_paused = true)]
async fn an_operators_consent_to_run_expired_keys_holds_for_all_later_attempts() {
    let shop = Shop::new(RESUMABLE);
    assert_eq!(shop.send("once anna; fail").await, 502);
    advance(366 * DAY).await;
    assert_eq!(shop.send("once bert").await, 500);
    assert_eq!(shop.layer.retract_step(&id("k"), "(expired Once)").await.unwrap(), Settled::Done);
    assert_eq!(shop.send("once bert; fail").await, 502);
    assert_eq!(shop.send("once bert; once cleo; respond 402").await, 402);
    assert_eq!(shop.take_calls(), "anna bert cleo");
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_nested_run_is_stored_if_that_run_has_finished_steps_and_nothing_can_resume_it() {
    let cases: &[(&[_], _, _)] = &[
        (&["once anna { step hold; respond 402 }", ""], 402, ""),
        (&["once anna { respond 402 }", ""], 201, ""),
        (&["once anna { step hold { respond 402 } }"], 503, "anna hold"),
        (&["try { once anna { fail } }", "fail"], 201, ""),
    ];
    check(RESUMABLE, cases).await;
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = shop.state.once.recover("payouts", async |_| Ok(()));
    assert_eq!(shop.send("once anna { step hold; respond 402 }").await, 503);
}

#[tokio::test(start_paused = true)]
async fn a_nested_run_does_not_resume_until_its_earlier_steps_can_be_read() {
    let store = Database::new(Duration::ZERO);
    let mut shop = Shop::new(RESUMABLE);
    shop.state.once = Once::new(store.clone());
    assert_eq!(shop.send("once anna { step pay; fail }").await, 502);
    store.records.fail_next(Operation::Lookup, Fault::BeforeEffect);
    assert_eq!((shop.send("once anna { step pay }").await, &*shop.take_calls()), (500, "anna pay"));
    assert_eq!((shop.send("once anna { step pay }").await, &*shop.take_calls()), (201, "anna"));
}

#[tokio::test(start_paused = true)]
async fn work_of_a_release_without_copies_resumes_until_its_nested_keys_may_have_expired() {
    for (age, expected) in [(DAY - MINUTE, (201, "bert")), (DAY, (500, ""))] {
        let shop = Shop::new(RESUMABLE);
        let store = &shop.state.store;
        assert_eq!((shop.send("once anna; fail").await, &*shop.take_calls()), (502, "anna"));
        // Version 0.1.5 writes this list.
        let list = http::Response::builder().header("steps-within", "-").body(r#" "(nested Once)" 0 null"#.into());
        let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
        let lease = Lease { term: Duration::ZERO, unsettled: 1000 * DAY };
        let written = store.renew(&id("k"), token, lease, Some(&StoredResponse::of(&list.unwrap()))).await;
        assert_eq!(written.unwrap(), Fenced::Applied);
        advance(age).await;
        assert_eq!((shop.send("once bert").await, &*shop.take_calls()), expected);
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_nested_run_with_its_own_store_does_not_wait_for_the_transaction_of_resumable_work() {
    let folder = support::sqlite::Folder::new();
    let store = folder.store().await;
    store.migrate_receipts().await.unwrap();
    let work = Once::transactional(store).resumable().key("jobs", "k").run(async |attempt| {
        let _open = attempt.transaction::<tower_idempotency::SqliteTransaction>().unwrap().begin().await.unwrap();
        Once::new(MemoryStore::new()).key("seats", "7").run(async |_| Ok::<_, ()>(())).await.map(drop)
    });
    work.await.unwrap();
}
