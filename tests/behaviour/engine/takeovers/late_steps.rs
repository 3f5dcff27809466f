//! The steps of a slow run, after a retry has taken its key over.

use tower_idempotency::store::RecordId;

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn its_response_is_stored_only_if_it_knows_all_steps_of_the_retry() {
    let replayed = ("step charge; retry { step charge; fail }", "ran charge, retry { 500 }, 201");
    let refunded =
        ("step charge; retry { step charge; step refund; fail }", "ran charge, retry { ran refund, 500 }, 409");
    for (slow, expected) in [(replayed, "stored"), (refunded, "interrupted")] {
        let scenario = check(RECOMMENDED, &[slow]).await;
        assert_eq!(fate(&scenario.operator()).await, expected, "{slow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_makes_a_call_that_the_retry_has_omitted_and_replays_the_charge_of_the_retry() {
    let slow = ("retry { step charge; fail }; step warm; step charge", "retry { ran charge, 500 }, ran warm, 201");
    check(RECOMMENDED, &[slow, ("fail", "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_than_the_retry_then_the_stored_response_logs_the_other_payment() {
    let debit = "retry { step charge; fail }; step debit";
    let paid_twice = "retry { ran charge, 500 }, ran debit, 201";
    check_warnings(RECOMMENDED, &[(debit, paid_twice)], &["step_left_out charge"]).await;
    check_warnings(PLAIN, &[(debit, paid_twice)], &["step_left_out charge"]).await;
    check_warnings(RESUMABLE, &[(debit, "retry { ran charge, 500 }, debit got Lost, 500")], &[]).await;
    let in_doubt = "retry { step charge { fail } }; step debit";
    check_warnings(RECOMMENDED, &[(in_doubt, paid_twice)], &["stored_over_unresolved_step charge"]).await;
    let replays = ("retry { step charge; fail }; step charge", "retry { ran charge, 500 }, 201");
    check_warnings(RECOMMENDED, &[replays], &[]).await;
    // The first new step has read the record, so the next one waits for the charge.
    let second = "retry { step charge; fail }; step warm; step debit";
    check_warnings(RECOMMENDED, &[(second, "retry { ran charge, 500 }, ran warm, debit got Changed, 500")], &[]).await;
}

#[tokio::test(start_paused = true)]
async fn if_it_pays_in_another_way_and_fails_then_the_next_attempt_logs_the_payment_that_it_omits() {
    let slow = ("retry { step charge; fail }; step debit; fail", "retry { ran charge, 500 }, ran debit, 500");
    check_warnings(RECOMMENDED, &[slow, ("step charge", "201")], &["step_left_out debit"]).await;
    check_warnings(RECOMMENDED, &[slow, ("step debit", "201")], &["step_left_out charge"]).await;
}

/// Takes over the record `k` from the run that has it. Returns the token of the new owner.
async fn take_over_steps(store: &MemoryStore) -> (RecordId, Token) {
    let id = RecordId::new(Scope::new("orders"), record("k").key().clone());
    let held = store.lookup(&id).await.unwrap().unwrap();
    let over = Lease { term: Duration::ZERO, unsettled: PATIENCE };
    assert_eq!(store.renew(&id, held.token, over, None).await.unwrap(), Fenced::Applied);
    let lease = Lease { term: PATIENCE, unsettled: PATIENCE };
    let claim = Claim::new(Token::random(), held.fingerprint, lease).replacing(held.token);
    assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { attempt: 2 }));
    (id, claim.token)
}

#[tokio::test(start_paused = true)]
async fn a_late_run_does_not_charge_after_a_retry_has_refused() {
    let (store, charges) = (Arc::new(MemoryStore::new()), Runs::default());
    let (own_store, own) = (store.clone(), charges.clone());
    let late = async move |attempt: Attempt| {
        // Its process stands still, while another one takes the key over.
        end_lease_of(&own_store, &id("k")).await;
        assert_eq!(send(&resumable(own_store), async |_| StatusCode::CONFLICT).await, [409]);
        step(&attempt, "charge", &own).await.and(CREATED)
    };
    assert_eq!((send(&resumable(store), late).await, charges.total()), ([503], 0));
}

#[tokio::test(start_paused = true)]
async fn a_slow_run_that_has_its_record_back_keeps_the_steps_that_another_one_has_finished() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::from(IdempotencyLayer::new(Arc::clone(&store)));
    let shared = Arc::clone(&store);
    let slow = work(&once, async move |attempt| {
        attempt.step("one", async |_| Ok(1)).await?;
        let (id, other) = take_over_steps(&shared).await;
        let steps = StoredResponse::of(&Response::new("\"one\" 0 1\n\"two\" 1 20\n\"three\" 2 30".into()));
        let over = Lease { term: Duration::ZERO, unsettled: PATIENCE };
        assert_eq!(shared.renew(&id, other, over, Some(&steps)).await.unwrap(), Fenced::Applied);
        assert_eq!(attempt.step("two", async |_| Ok(2)).await?, 20);
        Err::<(), _>(StepError::Failed("interrupted"))
    });
    assert!(matches!(why(slow.await), StepError::Failed("interrupted")));
    let next = work(&once, async |attempt| {
        let mut results = Vec::new();
        for step in ["one", "two", "three"] {
            results.push(attempt.step(step, async |_| -> Result<i32, Failure> { panic!("it is finished") }).await?);
        }
        Ok(results)
    });
    assert_eq!(next.await.unwrap(), [1, 20, 30]);
}

#[tokio::test(start_paused = true)]
async fn a_step_after_another_run_has_taken_over_is_reported_and_nothing_is_kept() {
    let store = Arc::new(MemoryStore::new());
    let once = Once::from(IdempotencyLayer::new(Arc::clone(&store)));
    let other = Arc::clone(&store);
    let late = work(&once, async move |attempt| {
        let (id, _) = take_over_steps(&other).await;
        let charged = attempt.step("charge", async |_| Ok(7)).await;
        assert_eq!(other.lookup(&id).await.unwrap().unwrap().steps, None);
        charged
    });
    assert!(matches!(why(late.await), StepError::Lost));
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_reclaimed_its_record_replays_the_step_that_a_retry_has_finished() {
    let store = Arc::new(MemoryStore::new());
    let plain = |store| {
        IdempotencyLayer::new(store).scope(|_| Some("tenant".into())).on_abandoned(OnAbandoned::Rerun).lease(MINUTE)
    };
    let layer = plain(store.clone());
    let charges = Runs::default();
    let own = charges.clone();
    let slow = async move |attempt: Attempt| {
        end_lease_of(&store, &id("k")).await;
        let other = own.clone();
        let retry = async move |attempt| step(&attempt, "charge", &other).await.map(|_| (Outcome::Interrupted, FAILED));
        assert_eq!(send(&plain(store.clone()), retry).await, [500]);
        // The lease renewals reclaim the record in the meantime.
        sleep(MINUTE).await;
        assert!(matches!(plain(store).status(&id("k")).await.unwrap(), KeyStatus::Running));
        step(&attempt, "charge", &own).await.and(CREATED)
    };
    assert_eq!((send(&layer, slow).await, charges.total()), ([201], 1));
}
