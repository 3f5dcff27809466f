//! The crash test's report states only what the test observed, and gives advice that fits.

use super::*;

fn resumable(handler: Handler, expected: [usize; 3]) -> String {
    trial_with(Once::resumable, handler, expected).to_string()
}

/// Returns the only finding of a report.
fn finding(report: &str) -> &str {
    let findings = findings(report);
    assert_eq!(findings.len(), 1, "{report}");
    findings[0]
}

/// Charges at a gateway that rejects a repeated key instead of replaying its response.
async fn charge_once(world: &World, key: String) -> Result<(), Failure> {
    if world.has_charged(&key).await { Err("duplicate reference") } else { world.charge(key).await }
}

#[test]
fn a_step_whose_key_is_rejected_as_a_duplicate_gets_the_advice_to_look_it_up() {
    let handler: Handler =
        |world, attempt| Box::pin(async move { Ok(attempt.step("charge", |key| charge_once(&world, key)).await?) });
    for report in [trial(handler, [1, 0, 0]).to_string(), resumable(handler, [1, 0, 0])] {
        let finding = finding(&report);
        assert!(finding.contains(UNANSWERED) && finding.contains("look up"), "{report}");
        assert!(!finding.contains(OUTSIDE) && !finding.contains(IN_STEP), "{report}");
    }
    let advised: Handler = |world, attempt| {
        let charge = async move |key: String| match charge_once(&world, key.clone()).await {
            Err(_) if world.has_charged(&key).await => Ok(()),
            other => other,
        };
        Box::pin(async move { Ok(attempt.step("charge", charge).await?) })
    };
    let report = trial_with(Once::resumable, advised, [1, 0, 0]);
    assert!(report.is_safe(), "{report}");
}

#[test]
fn the_report_does_not_claim_to_know_what_a_step_sends() {
    let handler: Handler = |world, attempt| {
        // The step passes its key, but the mail service does not deduplicate.
        Box::pin(async move { Ok(attempt.step("mail", async |_key| world.mail().await).await?) })
    };
    let report = resumable(handler, [0, 1, 0]);
    let finding = finding(&report);
    assert!(finding.contains("cannot see") && finding.contains(IN_STEP), "{report}");
    assert!(!finding.contains(OUTSIDE), "{report}");
}

#[test]
fn a_side_effect_after_a_decision_is_not_blamed_on_a_step() {
    let handler: Handler = |world, attempt| {
        Box::pin(async move {
            attempt.decide("order", async || Ok::<_, Failure>(1999)).await?;
            world.mail().await?;
            Ok(attempt.step("charge", |key| world.charge(key)).await?)
        })
    };
    let report = resumable(handler, [1, 1, 0]);
    let first = findings(&report)[0];
    assert_eq!(first, finding_between(&report, "claim", "\"charge\""));
    assert!(first.contains(OUTSIDE) && !report.contains("\"order\""), "{report}");
}

#[test]
fn a_fault_in_the_second_step_is_not_blamed_on_the_first() {
    let handler: Handler = |world, attempt| {
        Box::pin(async move {
            attempt.step("price", |key| world.charge(key)).await?;
            Ok(attempt.step("fee", |_| world.charge(random())).await?)
        })
    };
    let report = resumable(handler, [2, 0, 0]);
    assert_eq!(finding(&report), finding_between(&report, "\"fee\"", "\"fee\""));
}

#[test]
fn a_write_outside_of_a_commit_gets_the_advice_to_commit_it() {
    let handler: Handler = |world, attempt| {
        Box::pin(async move {
            attempt.step("charge", |key| world.charge(key)).await?;
            world.take().await;
            Ok(())
        })
    };
    let report = resumable(handler, [1, 0, 1]);
    assert!(finding(&report).contains(OUTSIDE), "{report}");
}

#[test]
fn a_business_error_that_is_retried_for_ever_gets_the_advice_to_return_it_as_a_value() {
    let handler: Handler = |_, attempt| {
        Box::pin(async move { Ok(attempt.step("charge", async |_| Err::<(), _>("invalid email")).await?) })
    };
    let report = resumable(handler, [0, 0, 0]);
    let finding = finding(&report);
    assert!(report.starts_with(finding) && is_without_crash(finding), "{report}");
    assert!(finding.contains("business error") && finding.contains("`Ok`"), "{report}");
}
