//! The warnings about unresolved steps and blocked retries are logged only if someone has to act.

use support::log::Log;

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
