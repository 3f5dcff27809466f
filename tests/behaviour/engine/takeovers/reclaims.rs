//! A slow run reclaims its record after a takeover only if that can neither erase nor contradict another run's steps.

use tower_idempotency::{EncryptedStore, EncryptionKeys};

use crate::engine::harness::*;

/// An instance that marks its records for a `recover` function, and leaves the recovery to others.
fn marking(store: &Shared) -> Once {
    instance(store).recover("orders", by_hand().0).without_search()
}

/// An instance with the encryption keys of these numbers. The first one encrypts.
fn encrypting(store: &Shared, numbers: &[u8]) -> Once {
    let list = Vec::from_iter(numbers.iter().map(|number| format!("{number}:{}", hex::encode([*number; 32]))));
    let keys: EncryptionKeys = list.join(",").parse().unwrap();
    Once::new(EncryptedStore::new(Arc::clone(store), keys)).lease(LEASE)
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_while_a_retry_has_the_key_is_saved_beside_the_steps_of_that_retry() {
    let store = shared();
    let slow = Run::start(&instance(&store)).await;
    let mut retry = None;
    let charge = async |_| {
        retry.insert(Run::take_over(&store, &instance(&store)).await).item("label").await.unwrap();
        Ok::<u32, ()>(1)
    };
    assert!(matches!(slow.attempt.step("charge", charge).await, Err(StepError::Lost)));
    retry.unwrap().fail().await;
    slow.fail().await;

    let next = Run::start(&instance(&store)).await;
    assert_eq!(next.step("charge").await.unwrap(), 1);
    assert_eq!(next.item("label").await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_reclaimed_its_record_writes_its_steps_at_an_interruption_only_if_one_is_unsaved() {
    for is_unsaved in [false, true] {
        let store = shared();
        let slow = Run::start(&instance(&store)).await;
        Run::take_over(&store, &instance(&store)).await.fail().await;
        slow.step("reserve").await.unwrap();
        let charge = async |_| {
            if is_unsaved {
                store.fail_all(Operation::Renew, Fault::BeforeEffect);
            }
            Ok::<u32, ()>(1)
        };
        assert_eq!(slow.attempt.step("charge", charge).await.is_err(), is_unsaved);
        store.heal();

        let before = store.calls(Operation::Renew);
        slow.fail().await;
        assert_eq!(store.calls(Operation::Renew) - before, 1 + usize::from(is_unsaved));
        assert_eq!(Run::start(&instance(&store)).await.step("charge").await.unwrap(), 1);
    }
}

/// A write that has failed may still arrive, and with the run's token it would replace the steps of the retry.
#[tokio::test(start_paused = true)]
async fn a_run_whose_write_of_steps_may_still_arrive_does_not_reclaim_its_record_without_a_result() {
    for (fault, is_repeated, reclaims) in [
        (Fault::DelayAfter(SECOND), false, true),
        (Fault::BeforeEffect, false, false),
        (Fault::BeforeEffect, true, true),
        (Fault::HangBefore, false, false),
        (Fault::HangBefore, true, false),
    ] {
        for is_renewed in [false, true] {
            let store = shared();
            let slow = Run::start(&instance(&store)).await;
            let _ = slow.step_then("charge", || store.fail_all(Operation::Renew, fault)).await;
            store.heal();
            if is_repeated {
                slow.step("charge").await.unwrap();
            }
            Run::take_over(&store, &instance(&store)).await.fail().await;

            if is_renewed {
                sleep(LEASE / 2).await;
                assert_eq!(key_status(&store).await == KeyStatus::Running, reclaims, "{fault:?}, {is_repeated}");
            }
            slow.fail().await;
            let next = Run::start(&instance(&store)).await;
            assert_eq!(next.attempt.number(), 3 + u32::from(reclaims), "{fault:?}, {is_repeated}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_whose_write_of_steps_once_timed_out_still_reclaims_its_record_to_store_its_result() {
    let store = shared();
    let slow = Run::start(&instance(&store)).await;
    slow.step_then("charge", || store.fail_next(Operation::Renew, Fault::HangBefore)).await.unwrap_err();
    slow.step("charge").await.unwrap();
    Run::take_over(&store, &instance(&store)).await.fail().await;

    assert_eq!(slow.succeed().await.unwrap(), Ran::Now(1));
    assert_eq!(key_status(&store).await, KeyStatus::Completed(1));
}

#[tokio::test(start_paused = true)]
async fn a_reclaim_that_arrives_between_the_read_and_the_write_of_the_steps_erases_none() {
    let store = shared();
    let slow = Run::start(&instance(&store)).await;
    Run::take_over(&store, &instance(&store)).await.fail().await;
    slow.step("reserve").await.unwrap();
    let own = store.lookup(&id("k")).await.unwrap().unwrap();

    let charge = async |_| {
        let retry = Run::take_over(&store, &instance(&store)).await;
        retry.step("reserve").await.unwrap();
        retry.item("label").await.unwrap();
        retry.fail().await;
        let other = store.lookup(&id("k")).await.unwrap().unwrap().token;
        let reclaim = Claim::new(own.token, own.fingerprint, support::calls::LONG).replacing(other);
        store.fail_next(Operation::Lookup, Fault::DelayAfter(2 * SECOND));
        store.fail_next(Operation::Claim, Fault::DelayBefore(SECOND));
        let store = Arc::clone(&store);
        tokio::spawn(async move { store.claim(&id("k"), &reclaim).await });
        Ok::<u32, ()>(1)
    };
    slow.attempt.step("charge", charge).await.unwrap();
    slow.fail().await;

    let next = Run::start(&instance(&store)).await;
    assert_eq!(next.step("charge").await.unwrap(), 1);
    assert_eq!(next.item("label").await.unwrap(), 4);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_run_without_steps_lets_its_record_expire_unless_a_retry_has_had_it() {
    for has_retry in [false, true] {
        let store = shared();
        let slow = Run::start(&marking(&store)).await;
        if has_retry {
            let retry = Run::take_over(&store, &marking(&store)).await;
            retry.step("charge").await.unwrap();
            retry.fail().await;
        }
        slow.fail().await;

        tokio::time::advance(30 * support::calls::DAY).await;
        let next = Run::start(&marking(&store)).await;
        assert_eq!(next.attempt.is_rerun(), has_retry);
        assert_eq!(next.step("charge").await.unwrap(), if has_retry { 2 } else { 1 });
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_does_not_reclaim_a_record_in_which_a_recovery_has_started_a_step() {
    for has_refunded in [false, true] {
        let store = shared();
        let slow = Run::start(&marking(&store)).await;
        slow.step("charge").await.unwrap();
        end_lease_of(&store, &id("k")).await;
        let (function, mut recoveries) = by_hand();
        let _recovering = instance(&store).recover("orders", function);
        let recovery = recoveries.next().await;
        recovery.step("charge").await.unwrap();
        if has_refunded {
            recovery.step("refund").await.unwrap();
        }
        recovery.fail().await;

        let booked = slow.step("book").await;
        assert!(matches!((has_refunded, &booked), (false, Ok(1)) | (true, Err(StepError::Lost))), "{booked:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_recovery_does_not_reclaim_its_record_from_a_retry() {
    let store = shared();
    let first = Run::start(&marking(&store)).await;
    first.step("charge").await.unwrap();
    first.fail().await;
    let (function, mut recoveries) = by_hand();
    let _recovering = instance(&store).recover("orders", function);
    let recovery = recoveries.next().await;
    recovery.step("charge").await.unwrap();

    // The retry may have booked the order outside of any step.
    Run::take_over(&store, &marking(&store)).await.fail().await;

    assert!(matches!(recovery.step("refund").await, Err(StepError::Lost)));
    recovery.end(Ok(2)).await;
    assert_eq!(key_status(&store).await, KeyStatus::Interrupted);
}

#[tokio::test(start_paused = true)]
async fn a_retry_that_fails_before_its_decision_leaves_the_record_to_recover_only_if_the_function_is_gone() {
    for decision in ["order", "another"] {
        let store = shared();
        let (complete, completions) = by_hand();
        let (compensate, compensations) = by_hand();
        let completing = |decision| {
            let complete = complete.clone();
            instance(&store).resumable().recover_from(decision, move |attempt, _: u32| complete(attempt))
        };
        let first = Run::start(&completing("order").without_search()).await;
        first.attempt.decide("order", async || Ok::<u32, ()>(1)).await.unwrap();
        first.step("charge").await.unwrap();
        first.fail().await;

        let deployed = completing(decision).recover("orders", compensate);
        Run::start(&deployed).await.fail().await;

        let mut expected = if decision == "order" { completions } else { compensations };
        assert_eq!(expected.next().await.step("charge").await.unwrap(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_that_cannot_decrypt_the_result_of_its_retry_reports_a_damaged_record() {
    let store = shared();
    let slow = Run::start(&encrypting(&store, &[1])).await;
    Run::take_over(&store, &encrypting(&store, &[2, 1])).await.succeed().await.unwrap();

    assert!(matches!(slow.succeed().await, Err(OnceError::Refused(Rejection::RecordDamaged))));
}

#[tokio::test(start_paused = true)]
async fn a_blocked_retry_leaves_the_steps_that_it_cannot_decrypt_as_they_are() {
    let store = shared();
    let slow = Run::start(&encrypting(&store, &[2, 1])).await;
    end_lease_of(&store, &id("k")).await;
    // The retry finds no steps, and takes the record over after the slow run has saved one.
    store.fail_next(Operation::Claim, Fault::DelayAfter(2 * SECOND));
    let asking = encrypting(&store, &[1]).on_abandoned(OnAbandoned::ask(async |_| Verdict::Refuse));
    let retry = tokio::spawn(asking.key("tenant", "k").run(by_hand().0));
    sleep(SECOND).await;
    slow.step("charge").await.unwrap();
    slow.fail().await;
    assert!(matches!(retry.await.unwrap(), Err(OnceError::Refused(Rejection::OutcomeUnknown))));

    assert_eq!(Run::start(&encrypting(&store, &[2, 1])).await.step("charge").await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn no_further_step_starts_once_a_write_has_shown_that_a_retry_has_the_key() {
    let store = shared();
    let slow = Run::start(&instance(&store)).await;
    let _retry = Run::take_over(&store, &instance(&store)).await;
    assert!(matches!(slow.step("charge").await, Err(StepError::Lost)));

    let runs = Runs::default();
    let booked = slow.attempt.step("book", async |_| Ok::<_, ()>(runs.count())).await;
    assert!(matches!((booked, runs.total()), (Err(StepError::Lost), 0)));
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_a_retry_has_overtaken_leaves_the_record_to_the_next_scan() {
    let store = shared();
    let first = Run::start(&marking(&store)).await;
    first.step("charge").await.unwrap();
    first.fail().await;
    let slow = Arc::new(Faulty::new(Arc::clone(&store)));
    slow.fail_next(Operation::Claim, Fault::DelayBefore(2 * SECOND));
    let (function, _recoveries) = by_hand();
    let _recovering = Once::new(Arc::clone(&slow)).recover_after(60 * SECOND).recover("orders", function);
    eventually(|| slow.calls(Operation::Claim) == 1).await;

    Run::start(&marking(&store)).await.fail().await;
    sleep(10 * SECOND).await;
    assert_eq!(key_status(&store).await, KeyStatus::Interrupted);
}

#[tokio::test(start_paused = true)]
async fn by_default_a_call_waits_only_for_the_run_of_another_instance() {
    let store = shared();
    let once = instance(&store);
    let _running = Run::start(&once).await;
    for (once, wait) in [(once, Duration::ZERO), (instance(&store), 181 * SECOND)] {
        let start = Instant::now();
        let ended = once.key("tenant", "k").run(by_hand().0).await;
        assert!(matches!(ended, Err(OnceError::Refused(Rejection::InFlight))));
        assert_eq!(start.elapsed(), wait);
    }
}
