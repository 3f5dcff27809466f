//! Versions up to 0.2.0 ran the steps of a resumable layer inside a plain one. Their records still resume.

use crate::engine::harness::*;

/// Returns a shop whose charge is unresolved. If `is_stacked` is set, that step has the flag of an inner layer.
async fn interrupted(mode: Mode, is_stacked: bool) -> Scenario {
    let scenario = check(mode, &[("step charge { fail }", "ran charge, 500")]).await;
    if is_stacked {
        scenario.rewrite("steps-notes", "k").await;
    }
    scenario
}

#[tokio::test(start_paused = true)]
async fn either_layer_alone_finishes_a_stacked_record_that_the_stack_has_rejected() {
    for mode in [RESUMABLE, PLAIN.without_rerun()] {
        let mut scenario = interrupted(PLAIN, true).await;
        let outer = scenario.operator().scope(|_| Some("tenant".into()));
        let route = post_boxed(async |_| CREATED).route_layer(outer.clone().resumable());
        assert_eq!(request(&Router::new().route("/", route).route_layer(outer), "/", Some("k")).await, 500);
        scenario.mode = mode;
        scenario.check(&[("respond 404", "503"), ("step charge; step ship", "ran charge, ran ship, 201")]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stacked_record_outlasts_the_retention_of_a_plain_layer_whose_retry_wrote_nothing_after_its_claim() {
    for (is_stacked, expected) in [(true, "interrupted"), (false, "free")] {
        let store = Arc::new(Faulty::new(interrupted(PLAIN, is_stacked).await.database));
        store.fail_all(Operation::Renew, Fault::BeforeEffect);
        let layer = IdempotencyLayer::new(store).scope(|_| Some("tenant".into()));
        assert_eq!(send(&layer, async |_| FAILED).await, [500]);
        advance(30 * DAY).await;
        assert_eq!(fate(&layer).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_under_a_plain_layer_keeps_the_name_of_the_inner_layers_recovery() {
    for (is_stacked, report) in [(true, "ran ship, stored"), (false, "not recovered")] {
        let mut scenario = interrupted(RESUMABLE.with_recover(), is_stacked).await;
        scenario.mode = PLAIN.without_rerun();
        scenario.check(&[("step charge; step ship { fail }", "ran charge, ran ship, 500")]).await;
        scenario.mode = RESUMABLE.with_recover();
        scenario.check(&[("recover { step charge; step ship }", report)]).await;
    }
}
