//! What may follow a call whose future was dropped.

use std::future::pending;

use crate::engine::harness::*;

#[tokio::test(start_paused = true)]
async fn an_error_is_stored_after_a_cancelled_call_only_if_a_repeat_has_finished_it() {
    let repeated = ("timeout 1s { step a { sleep 2s } }; step a; respond 402", "ran a, timed out, ran a, 402");
    check(PLAIN, &[repeated, ("", "402")]).await;
    let committed =
        ("timeout 1s { commit a { sleep 2s } }; commit a; respond 402", "ran a, timed out, ran a, committed a, 402");
    check(PLAIN, &[committed, ("", "402")]).await;
    let failed = ("timeout 1s { step a { sleep 2s } }; step a { respond 402 }", "ran a, timed out, ran a, 503");
    check(PLAIN, &[failed, ("", "201")]).await;
    let saved_late = "timeout 1s { step a { sleep 2s } }; \
                      timeout 1s { step a { store delays reply to next renew by 2s } }; sleep 2s; respond 402";
    for mode in [PLAIN, RESUMABLE] {
        check(mode, &[(saved_late, "ran a, timed out, ran a, timed out, 402"), ("", "402")]).await;
    }
}

#[tokio::test]
async fn an_error_after_a_dropped_step_is_an_interruption_unless_the_handler_says_done() {
    for (status, is_done, is_stored) in
        [(503, false, false), (500, false, false), (500, true, true), (201, false, true)]
    {
        let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Refuse);
        let handler = move |request: Request<_>| {
            let attempt = request.extensions().get::<Attempt>().unwrap().clone();
            async move {
                let charges = Charges::held();
                tokio::select! {
                    paid = attempt.step("pay", |_| charges.charge().map(|_| Ok::<_, ()>(()))) => panic!("{paid:?}"),
                    () = charges.runs.reach(1) => {}
                }
                let head = Response::builder().status(status);
                Ok(if is_done { head.extension(Outcome::Done) } else { head }.body(Full::default()).unwrap())
            }
        };
        assert_eq!(call(&layer, "k", handler).await.unwrap().status, status);
        let retry = call(&layer, "k", handler).await.unwrap();
        assert!(if is_stored { retry.is_replay() } else { retry.problem() == "outcome-unknown" }, "{retry:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_optional_call_may_be_skipped_before_or_after_it_fails_or_hangs() {
    for (skips_before, hangs) in [(false, false), (false, true), (true, false), (true, true)] {
        let layer = in_memory();
        let handler = async move |attempt: Attempt| {
            if skips_before {
                attempt.skip_step("mail");
            }
            let mail = attempt.step("mail", async |_| if hangs { pending().await } else { Err::<(), _>(()) });
            drop(timeout(MINUTE, mail).await);
            if !skips_before {
                attempt.skip_step("mail");
            }
            step(&attempt, "declined", &Runs::default()).await.and(Ok(StatusCode::PAYMENT_REQUIRED))
        };
        assert_eq!((send(&layer, handler).await, fate(&layer).await), ([402], "stored"), "{skips_before}, {hangs}");
    }
}
