//! How the branches of a join affect each other, in one attempt and in its retry.

use futures_util::future::{Either, join, select};

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn a_call_that_an_earlier_attempt_has_skipped_does_not_hold_up_another_branch() {
    let first = "try { step mail { retract mail; fail } }; skip mail; step charge { fail }";
    let retry = "join { step label; do { sleep 1s; try { step mail }; skip mail; step charge } }";
    check(RESUMABLE, &[(first, "ran mail, ran charge, 500"), (retry, "mail got Changed, ran charge, ran label, 201")])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_step_blocks_only_the_calls_that_have_not_started_in_any_attempt() {
    let both = ("join { step a { sleep 1s; fail }; step b { sleep 1s; fail } }", "ran a, ran b, 500");
    check(RESUMABLE, &[both, ("try { step a { fail } }; step b", "ran a, ran b, 503")]).await;
    let sold_out = (
        "join { step mail { sleep 2s; fail }; do { commit book { return business_error }; step refund { fail } } }",
        "ran mail, ran book, ran refund, 500",
    );
    check(
        RESUMABLE,
        &[sold_out, ("try { step mail { fail } }; commit book; step refund", "ran mail, ran refund, 503")],
    )
    .await;
    // With this many decisions, the commit has to save them before it starts.
    let saving =
        "step hold; decide a; decide b; decide c; decide d; decide e; join { step charge { fail }; commit book }";
    check(RESUMABLE, &[(saving, "ran hold, ran a, ran b, ran c, ran d, ran e, ran charge, book got Changed, 500")])
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_replayed_step_excuses_only_the_steps_that_started_and_finished_while_it_ran() {
    let within = ("join { step a { sleep 2s }; step b { sleep 1s } }; fail", "ran a, ran b, 500");
    check(RESUMABLE, &[within, ("step a", "201")]).await;
    check(RESUMABLE, &[within, ("step a; respond 404", "503")]).await;
    let beyond = ("join { step a { sleep 1s }; step b { sleep 2s } }; fail", "ran a, ran b, 500");
    check(RESUMABLE, &[beyond, ("step a", "503")]).await;
    let decided =
        ("join { decide a { sleep 2s }; step charge { sleep 1s } }; item b; fail", "ran a, ran charge, ran b, 500");
    check(RESUMABLE, &[decided, ("decide a; step debit", "debit got Changed, 500")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_step_that_finishes_in_a_retry_does_not_revive_the_ignored_failure_of_another_branch() {
    let first = "join { step a { sleep 2s; fail }; step b { try { step mail { fail } } } }";
    check(RESUMABLE, &[(first, "ran a, ran b, ran mail, 500"), ("step a; step b", "ran a, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn the_winner_of_a_race_waits_for_neither_an_unfinished_step_nor_an_omitted_item() {
    let unfinished = ("join { step a { sleep 1s }; step b { sleep 2s; fail } }", "ran a, ran b, 500");
    let fails_again = "join { do { try { step b { sleep 50ms; fail } }; item lost }; do { step a; item won } }";
    check(RECOMMENDED, &[unfinished, (fails_again, "ran b, ran won, ran lost, 201")]).await;

    let race = "join { step a { sleep 1s }; step b { sleep 2s } }; fail";
    let retry = "join { do { step b; item lost }; do { sleep 10ms; step a; item won } }";
    let after_item = format!("item mail; {race}");
    check(RECOMMENDED, &[(&after_item, "ran mail, ran a, ran b, 500"), (retry, "ran won, ran lost, 201")]).await;
    let after_branch = format!("join {{ commit book {{ sleep 2s }}; do {{ sleep 1s; item mail }} }}; {race}");
    let scenario =
        check(RECOMMENDED, &[(&after_branch, "ran book, ran mail, committed book, ran a, ran b, 500")]).await;
    scenario.check(&[(&format!("commit book; {retry}"), "ran won, ran lost, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_race_of_two_steps_has_the_same_winner_in_each_attempt() {
    for set_up in [IdempotencyLayer::recommended, IdempotencyLayer::resumable] {
        let handler = async |attempt: Attempt| {
            let reserve = async |name, code, minutes| {
                attempt.step(name, |_| sleep(minutes * MINUTE).map(Ok::<_, ()>)).await.map(|()| code).unwrap()
            };
            let (north, south) = (Box::pin(reserve("north", 201, 3)), Box::pin(reserve("south", 202, 1)));
            let (Either::Left((winner, loser)) | Either::Right((winner, loser))) = select(north, south).await;
            loser.await;
            if attempt.is_rerun() { status(winner) } else { status(winner + 300) }
        };
        let layer = set_up(rerunning(MemoryStore::new()));
        assert_eq!(send(&layer, handler).await, [502, 202]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_may_replay_the_slower_step_of_a_join_before_it_calls_the_faster_one() {
    let handler = async |attempt: Attempt| {
        let book = |name, minutes| {
            attempt.step(name, async move |_| {
                sleep(minutes * MINUTE).await;
                Ok::<_, StatusCode>(())
            })
        };
        if attempt.is_rerun() {
            timeout(Duration::from_secs(1), book("flight", 2)).await.unwrap()?;
            return book("hotel", 1).await.and(CREATED);
        }
        let (hotel, flight) = join(book("hotel", 1), book("flight", 2)).await;
        hotel.and(flight).and(FAILED)
    };
    assert_eq!(send(&in_memory(), handler).await, [500, 201]);
}

#[tokio::test]
async fn steps_that_run_side_by_side_keep_their_places() {
    let (once, gateway) = (Once::new(fresh_store()), CountingGateway::default());
    for attempt in 1..=2 {
        let own = gateway.clone();
        let both = work(&once, async move |attempt| {
            let slow = attempt.step(
                "slow",
                async |key| {
                    if attempt.number() == 1 { Err("not yet") } else { own.charge(key).await }
                },
            );
            // It begins second, and finishes alone.
            let quick = attempt.step("quick", async |key| own.charge(key).await);
            let (slow, quick) = tokio::join!(slow, quick);
            Ok((slow?, quick?))
        });
        match both.await {
            Ok(charges) => assert_eq!((attempt, charges), (2, (2, 1))),
            error => assert!(matches!((attempt, why(error)), (1, StepError::Failed("not yet")))),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_in_tasks_that_begin_in_any_order_run_once() {
    for _ in 0..20 {
        let (once, gateway) = (Once::new(MemoryStore::new()), CountingGateway::default());
        for attempt in 1..=2 {
            let own = gateway.clone();
            let all = work(&once, async move |attempt| {
                let tasks = (0..4).map(|item| {
                    let (attempt, own) = (attempt.clone(), own.clone());
                    tokio::spawn(async move {
                        let charge = async |key| {
                            if item == 2 && attempt.number() == 1 { Err("not yet") } else { own.charge(key).await }
                        };
                        attempt.step(&format!("item {item}"), charge).await
                    })
                });
                join_all(tasks.collect::<Vec<_>>()).await.into_iter().map(Result::unwrap).collect::<Stepped<Vec<_>>>()
            });
            assert_eq!(all.await.is_ok(), attempt == 2);
        }
        assert_eq!(gateway.charges(), 4);
    }
}
