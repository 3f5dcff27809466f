//! Items may run in any order, and a retry may omit those that have finished.

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn an_item_that_replaced_a_failed_one_is_logged_if_the_retry_leaves_it_out() {
    for stops_at_success in [true, false] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            for card in ["visa", "amex"] {
                let reply = if card == "visa" && !attempt.is_rerun() { Err(()) } else { Ok(()) };
                if attempt.item(card, async |_| reply).await.is_ok() && stops_at_success {
                    break;
                }
            }
            CREATED
        };
        assert_eq!(send(&in_memory(), handler).await, [503, 201]);
        let warnings = log.events("step_left_out", &["WARN", "amex", "`step`", "`item`"]);
        assert_eq!(warnings.len(), usize::from(stops_at_success));
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_comes_back_to_an_unfinished_item_if_its_list_is_a_decision_and_is_logged_if_not() {
    for is_decided in [true, false] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            let open = async || Ok(if attempt.is_rerun() { vec![2] } else { vec![1, 2] });
            for line in if is_decided { attempt.decide("lines", open).await? } else { open().await.unwrap() } {
                let reply = if attempt.is_rerun() { Ok(()) } else { Err(StatusCode::GATEWAY_TIMEOUT) };
                attempt.item(&format!("refund {line}"), async |_| reply).await?;
            }
            CREATED
        };
        assert_eq!(send(&in_memory(), handler).await, [504, if is_decided { 201 } else { 503 }]);
        assert_eq!(log.events("step_not_replayed", &["WARN", "refund 1", "`decide`"]).is_empty(), is_decided);
        assert_eq!(log.events("step_left_out", &[]), [""; 0]);
    }
}

#[tokio::test]
async fn items_run_once_in_any_order_and_a_step_can_be_skipped() {
    let (once, runs) = (Once::new(fresh_store()), Runs::default());
    for (open, total) in [(vec![1, 2], 3), (vec![4, 2, 3], 5), (vec![], 6)] {
        let own = runs.clone();
        let ran = once.key("refunds", "k").run(async move |attempt| -> Stepped<usize> {
            let call = async |_| Ok(own.count());
            if attempt.is_rerun() {
                attempt.skip_step("lock");
            } else {
                attempt.step("lock", call).await?;
            }
            let attempt = &attempt;
            let refund =
                |line| attempt.item(&format!("line {line}"), move |_| attempt.step(&format!("refund {line}"), call));
            assert!(join_all(open.iter().map(refund)).await.iter().all(Result::is_ok));
            if open.is_empty() { attempt.step("mail", call).await } else { Err(StepError::Failed("interrupted")) }
        });
        assert_eq!((ran.await.is_ok(), runs.total()), (total == 6, total));
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_over_a_finished_item_only_if_the_retry_has_entered_the_loop() {
    let second_card_pays = ("try { item visa { fail } }; item amex; fail", "ran visa, ran amex, 500");
    let finished = ("item a; fail", "ran a, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[second_card_pays, ("skip visa; respond 404", "503")]).await;
        check(mode, &[second_card_pays, ("item visa; respond 404", "ran visa, 404")]).await;
        check(mode, &[finished, ("respond 404", "503")]).await;
        check(mode, &[finished, ("item b; respond 404", "ran b, 404")]).await;
        check(mode, &[finished, ("", "201")]).await;
        check(mode, &[("step charge; fail", "ran charge, 500"), ("item a; respond 404", "ran a, 503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_omits_a_finished_item_may_omit_the_steps_inside_it() {
    let first = ("item a { try { step mail { fail } } }; item b { fail }", "ran a, ran mail, ran b, 500");
    for mode in [RESUMABLE, RECOMMENDED] {
        check(mode, &[first, ("item b; respond 404", "ran b, 404")]).await;
        check(mode, &[first, ("skip b; respond 404", "503")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_success_without_any_item_may_omit_the_failed_step_of_a_finished_item() {
    let ignored = ("item a { try { step mail { fail } } }; fail", "ran a, ran mail, 500");
    let skipped = ("item a { skip mail; try { step mail { fail } } }; fail", "ran a, ran mail, 500");
    let deeper = ("item a { step send { try { step mail { fail } } } }; fail", "ran a, ran send, ran mail, 500");
    for first in [ignored, skipped, deeper] {
        check(RESUMABLE, &[first, ("", "201"), ("fail", "201")]).await;
    }
    check(RESUMABLE, &[ignored, ("respond 404", "503")]).await;
    check(RESUMABLE, &[skipped, ("respond 404", "503")]).await;
    check(RESUMABLE, &[ignored, ("respond 404 Done", "503")]).await;
    for mode in [RESUMABLE, RECOMMENDED] {
        check_warnings(mode, &[ignored, ("", "201")], &["step_left_out a", "stored_over_unresolved_step mail"]).await;
    }

    let unfinished = ("item a { step mail { fail } }", "ran a, ran mail, 500");
    for first in [
        unfinished,
        ("item a { try { step mail { fail } }; retract a; fail }", "ran a, ran mail, 500"),
        ("item a; item b { step mail { fail } }", "ran a, ran b, ran mail, 500"),
        ("step a { try { step mail { fail } } }; fail", "ran a, ran mail, 500"),
    ] {
        check(RESUMABLE, &[first, ("", "503")]).await;
    }
    // The item has finished without replaying the step, so it has never seen that step fail.
    check(RESUMABLE, &[unfinished, ("item a; fail", "ran a, 500"), ("", "503")]).await;
    let in_decision = "step hold; decide a { try { step mail { fail } } }; step b; fail";
    check(RESUMABLE, &[(in_decision, "ran hold, ran a, ran mail, ran b, 500"), ("step hold; step b", "503")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_success_may_not_omit_an_unfinished_step_of_an_item_that_an_operator_has_settled() {
    let handler = "item a { step charge { fail } }";
    let scenario = check(RESUMABLE, &[(handler, "ran a, ran charge, 500")]).await;
    assert_eq!(scenario.operator().settle_step(&id("k"), "a", &()).await.unwrap(), Settled::Done);
    scenario.check(&[("", "503"), (handler, "201")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_replayed_decision_excuses_the_step_inside_it() {
    let first = ("decide order { step charge }; item mail; fail", "ran order, ran charge, ran mail, 500");
    check(PLAIN, &[first, ("decide order; step ship", "ran ship, 201")]).await;
}

#[tokio::test(start_paused = true)]
async fn after_each_crash_in_a_loop_a_retry_in_another_order_runs_only_the_unfinished_items() {
    let first = ("item a; item b; item c { crash }; item d", "ran a, ran b, ran c, 500");
    let second = ("item d; item b; item c { crash }; item a", "ran d, ran c, 500");
    let third = ("item c; item a; item d; item b", "ran c, 201");
    for mode in [PLAIN, RECOMMENDED, RESUMABLE] {
        check(mode, &[first, second, third]).await;
    }
}
