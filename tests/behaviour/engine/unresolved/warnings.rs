//! The warnings about unresolved steps and blocked retries are logged only if someone has to act.

use crate::engine::harness::*;

#[tokio::test]
async fn a_failed_call_is_logged_only_if_it_costs_a_response_that_has_had_a_side_effect() {
    for (failed, writes, status, outcome, sent, warnings) in [
        ("step", false, 402, None, 503, 1),
        ("step", false, 500, None, 500, 0),
        ("decision", false, 402, Some(Outcome::Done), 402, 0),
        ("decision", true, 201, None, 503, 1),
    ] {
        let (log, _guard) = Log::start();
        let handler = async move |attempt: Attempt| {
            match failed {
                "step" => attempt.step("call", async |_| Err::<(), _>(())).await.unwrap_err(),
                _ => attempt.decide("call", async || Err::<(), _>(())).await.unwrap_err(),
            };
            if writes {
                attempt.transaction::<Pen>().unwrap().write("booked");
            }
            (StatusCode::from_u16(status).unwrap(), outcome, ())
        };
        let layer = IdempotencyLayer::transactional(Ledger::new()).resumable().scope(|_| Some("tenant".into()));
        let app = Router::new().route("/", post_boxed(handler)).route_layer(layer);
        let request = Request::post("/").header("idempotency-key", "k").body(String::new()).unwrap();
        assert_eq!(app.oneshot(request).await.unwrap().status(), sent);
        assert_eq!(log.events("step_failed", &["WARN", "call"]).len(), warnings, "{failed}, {status}");
        assert!(log.events("stored_over_unresolved_step", &[]).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn the_warning_about_an_omitted_step_does_not_hide_an_unresolved_one() {
    let (log, _guard) = Log::start();
    let once = instance(&shared()).recommended();
    let first = Run::start(&once).await;
    first.step("reserve").await.unwrap();
    first.attempt.step("charge", async |_| Err::<u32, _>(())).await.unwrap_err();
    first.fail().await;

    Run::start(&once).await.succeed().await.unwrap();
    assert_eq!(log.events("step_left_out", &["step=\"reserve\""]).len(), 1);
    assert_eq!(log.events("stored_over_unresolved_step", &["step=\"charge\""]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_retry_is_logged_unless_a_recovery_will_finish_its_work() {
    let ask = OnAbandoned::ask(async |_| Verdict::Refuse);
    for (policy, is_finished) in [(OnAbandoned::Refuse, true), (OnAbandoned::Refuse, false), (ask, false)] {
        let (log, _guard) = Log::start();
        let once = instance(&shared()).resumable().on_abandoned(policy);
        let once = once.recover_from("order", async |_, _: u32| Err::<u32, _>("the gateway is down"));
        let first = Run::start(&once).await;
        first.attempt.decide("order", async || Ok::<u32, ()>(1)).await.unwrap();
        let _ = first.attempt.step("charge", async |_| is_finished.then_some(1).ok_or(())).await;
        first.fail().await;

        // A recovery that the callback blocks is no retry.
        sleep(Duration::from_secs(7 * 60)).await;
        assert!(log.events("retry_blocked", &[]).is_empty());
        let retry = once.key("tenant", "k").run(by_hand().0).await;
        assert!(matches!(retry, Err(OnceError::Refused(Rejection::OutcomeUnknown))));
        assert_eq!(log.events("retry_blocked", &["WARN"]).len(), usize::from(!is_finished));
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_that_is_stored_after_a_step_is_logged_but_not_one_after_a_decision() {
    for (script, warnings) in [("step a; respond 404", 1), ("decide a; respond 404", 0)] {
        let (log, _guard) = Log::start();
        check(PLAIN, &[(script, "ran a, 404")]).await;
        assert_eq!(log.events("error_stored_over_steps", &[]).len(), warnings, "{script}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_is_logged_only_if_the_work_may_have_overlooked_its_side_effect() {
    let second_card_pays = ("try { item visa { fail } }; item amex; fail", "ran visa, ran amex, 500");
    let first_card_pays = ("item amex; item visa { fail }", "ran amex, ran visa, 500");
    check_warnings(RESUMABLE, &[second_card_pays, ("item visa", "ran visa, 201")], &["step_left_out amex"]).await;
    check_warnings(RESUMABLE, &[first_card_pays, ("item visa", "ran visa, 201")], &[]).await;
    check_warnings(
        PLAIN,
        &[("step a; fail", "ran a, 500"), ("item b", "ran b, 201")],
        &["step_overtaken a", "step_left_out a"],
    )
    .await;
    check_warnings(PLAIN, &[("item a; fail", "ran a, 500"), ("item b", "ran b, 201")], &[]).await;

    let ignored = ("try { step a { return unserializable } }; step refund", "ran a, a got BadResult, ran refund, 503");
    let skipped =
        ("try { step a { return unserializable } }; skip a; step refund", "ran a, a got BadResult, ran refund, 201");
    let enclosed = (
        "step notify { try { step a { return unserializable } } }; step refund",
        "ran notify, ran a, a got BadResult, ran refund, 503",
    );
    check_warnings(RESUMABLE, &[ignored], &["step_overtaken a"]).await;
    check_warnings(RESUMABLE, &[skipped], &[]).await;
    check_warnings(RESUMABLE, &[enclosed], &[]).await;
    let replays_late = ("item a; sleep 70s; item b; step charge", "ran a, ran b, 201");
    check_warnings(RESUMABLE, &[("step charge; fail", "ran charge, 500"), replays_late], &["step_overtaken charge"])
        .await;

    let unsent = ("step hold; item card { retract card; fail }", "ran hold, ran card, 500");
    let by_commit = ("step hold; commit wallet; fail", "ran wallet, committed wallet, 500");
    let by_step = ("step hold; step wallet; fail", "ran wallet, 500");
    for paid in [by_commit, by_step] {
        check_warnings(
            RECOMMENDED,
            &[unsent, paid, ("step hold; item card", "ran card, 201")],
            &["step_overtaken wallet", "step_left_out wallet"],
        )
        .await;
        check_warnings(
            RESUMABLE,
            &[unsent, paid, ("step hold; item card", "ran card, 503")],
            &["step_overtaken wallet"],
        )
        .await;
    }
    let optional = ("step hold; skip card; item card", "ran card, 201");
    check_warnings(RECOMMENDED, &[unsent, by_step, optional], &["step_left_out wallet"]).await;
    let continued = ("try { item a { retract a; fail } }; step report; fail", "ran a, ran report, 500");
    check_warnings(RECOMMENDED, &[continued, ("item a", "ran a, 201")], &["step_left_out report"]).await;
    let joined = ("join { item a { sleep 1s; fail }; step report }", "ran a, ran report, 500");
    check_warnings(RESUMABLE, &[joined, ("item a", "ran a, 503")], &[]).await;
    let optional_item = (
        "skip a; try { item a { step mail { retract mail; fail } } }; step report; fail",
        "ran a, ran mail, ran report, 500",
    );
    check_warnings(RESUMABLE, &[optional_item, ("item a { step mail }", "ran a, ran mail, 503")], &[]).await;
    let debit = ("step debit", "ran debit, 201");
    check_warnings(
        RECOMMENDED,
        &[("item a { fail }", "ran a, 500"), debit],
        &["step_overtaken a", "stored_over_unresolved_step a"],
    )
    .await;
    check_warnings(RECOMMENDED, &[("step charge { retract charge; fail }", "ran charge, 500"), debit], &[]).await;

    let cancelled = ("timeout 1s { step charge { sleep 9s } }", "ran charge, timed out, 201");
    let declined = ("step charge { respond 402 }", "ran charge, 402");
    let in_doubt = ("step charge { fail }", "ran charge, 500");
    let unshipped = ("step charge; step ship { fail }", "ran charge, ran ship, 500");
    check_warnings(RECOMMENDED, &[cancelled], &["stored_over_unresolved_step charge"]).await;
    check_warnings(RECOMMENDED, &[declined], &[]).await;
    check_warnings(RECOMMENDED, &[in_doubt, declined], &["stored_over_unresolved_step charge"]).await;
    check_warnings(RECOMMENDED, &[unshipped, ("skip ship", "201")], &["step_left_out charge"]).await;
}
