//! Tests the conformance kit itself: a correct store passes, and each deliberately broken store fails.

use std::time::Duration;

use support::{calls::run_the_kit, map_store::MapStore};
use tokio::time::timeout;
use tower_idempotency::{MemoryStore, testing::CASES};

/// What is wrong with a store, and the case that must notice it.
pub(super) const FLAWS: &[(&str, &str)] = &[
    ("claim reads then writes", "of_concurrent_claims_exactly_one_is_acquired"),
    ("claim reads then writes", "of_concurrent_takeovers_exactly_one_is_acquired"),
    ("claim reads then writes", "of_concurrent_claims_of_an_expired_record_exactly_one_is_acquired"),
    ("own token acquires", "a_repeated_claim_reports_the_record_that_it_made"),
    ("second claim renews", "a_second_claim_reports_the_record_and_changes_nothing"),
    ("absent counts as takeover", "a_claim_that_may_take_over_acquires_an_absent_record_as_attempt_one"),
    ("joins names", "scope_and_key_are_never_mixed_up"),
    ("ignores case", "scopes_and_keys_are_compared_byte_exactly"),
    ("trims names", "scopes_and_keys_are_compared_byte_exactly"),
    ("ends names at nul", "any_text_is_a_scope"),
    ("cuts names", "scope_and_key_are_never_mixed_up"),
    ("rounds up", "a_lease_is_not_rounded_to_seconds"),
    ("rounds the end", "a_lease_is_not_rounded_to_seconds"),
    ("rounds down", "a_lease_is_not_rounded_to_seconds"),
    ("rounds to the nearest", "a_lease_is_not_rounded_to_seconds"),
    ("renewal keeps expiry", "renewing_extends_the_lease"),
    ("takeover keeps expiry", "an_abandoned_record_can_be_taken_over"),
    ("retention in the wrong unit", "a_completed_record_outlives_its_lease"),
    ("completion keeps expiry", "a_completed_record_outlives_its_lease"),
    ("wraps", "durations_too_long_for_a_clock_mean_for_ever"),
    ("zero means for ever", "renewing_for_no_time_abandons_the_record_at_once"),
    ("lease end removes", "an_ended_lease_leaves_an_abandoned_record"),
    ("lease end fences", "the_holder_of_an_abandoned_record_may_complete_it"),
    ("lease end fences", "the_holder_of_an_abandoned_record_may_renew_it"),
    ("lease end fences", "the_holder_of_an_abandoned_record_may_release_it"),
    ("takes over the living", "a_record_in_flight_cannot_be_taken_over"),
    ("takes over from anybody", "a_takeover_must_name_the_current_token"),
    ("takes over from anybody", "an_abandoned_record_is_reported_to_a_claim"),
    ("keeps attempt", "an_abandoned_record_can_be_taken_over"),
    ("forgets steps", "steps_stay_until_newer_ones_replace_them_even_after_a_takeover"),
    ("renewal forgets steps", "steps_stay_until_newer_ones_replace_them_even_after_a_takeover"),
    ("keeps fingerprint", "an_abandoned_record_can_be_taken_over"),
    ("unfenced writes", "a_lost_holder_cannot_touch_a_record_in_flight"),
    ("unfenced writes", "a_lost_holder_cannot_touch_an_abandoned_record"),
    ("unfenced writes", "a_lost_holder_cannot_touch_a_completed_record"),
    ("unfenced writes", "a_strangers_token_cannot_touch_a_record"),
    ("unfenced writes", "a_released_token_cannot_touch_the_next_record"),
    ("completion is not the end", "renewing_a_completed_record_is_lost"),
    ("completion is not the end", "a_completed_record_cannot_be_released"),
    ("completion is not the end", "a_completed_record_cannot_be_taken_over"),
    ("completion is not the end", "a_completion_and_a_release_never_both_apply"),
    ("repeated completion writes", "a_repeated_completion_is_applied_and_changes_nothing"),
    ("repeated completion is lost", "a_repeated_completion_is_applied_and_changes_nothing"),
    ("reencodes text", "a_stored_response_is_byte_identical"),
    ("never ends", "a_completed_record_ends_with_its_retention"),
    ("never ends", "an_abandoned_record_ends_with_its_unsettled_term"),
    ("ended takes writes", "a_completed_record_ends_with_its_retention"),
    ("ended takes writes", "an_abandoned_record_ends_with_its_unsettled_term"),
    ("reading prolongs", "reading_a_record_does_not_prolong_it"),
    ("lookup restarts the retention", "reading_a_record_does_not_prolong_it"),
    ("purges everything", "a_purge_leaves_every_record_whose_time_is_not_over"),
    ("purges without limit", "a_purge_removes_at_most_its_limit"),
    ("dropped claim stays", "a_dropped_claim_blocks_its_key_for_its_lease_at_most"),
];

#[tokio::test(start_paused = true)]
async fn a_right_store_passes_every_case() {
    for case in CASES {
        case.run(&MapStore::new(None)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_is_noticed_by_the_case_that_is_meant_for_it() {
    let mut unnoticed = Vec::new();
    for (flaw, name) in FLAWS {
        let case = CASES.iter().find(|case| case.name() == *name).expect(name);
        let store = MapStore::new(Some(*flaw));
        let checked = tokio::spawn(async move { case.run(&store).await });
        let checked = timeout(Duration::from_secs(3600), checked).await.expect("a case ends, whatever the store does");
        if checked.is_ok() {
            unnoticed.push((flaw, name));
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_failure_names_the_rule_that_was_broken() {
    let mut unnamed = Vec::new();
    for (flaw, rule) in [
        ("concatenates names", ["RecordId", "scope"]),
        ("concatenates names in reverse", ["RecordId", "scope"]),
        ("retention in the wrong unit", ["`complete`", "retention"]),
        ("purge selects then deletes", ["Atomic", "`purge`"]),
        ("renewal reads then writes", ["Atomic", "`renew`"]),
        ("release reads then deletes", ["Atomic", "`release`"]),
        ("completion reads then writes", ["Atomic", "`complete`"]),
        ("unfenced steps", ["Fenced", "steps"]),
        ("takeover keeps expiry", ["takeover", "expiry"]),
        ("renewal keeps expiry", ["`renew`", "expiry"]),
    ] {
        let failure = tokio::spawn(async move { run_the_kit(&MapStore::new(Some(flaw))).await }).await.err();
        if !failure.as_ref().is_some_and(|failure| rule.iter().all(|term| failure.to_string().contains(term))) {
            unnamed.push((flaw, failure));
        }
    }
    assert!(unnamed.is_empty(), "{unnamed:#?}");
}

#[tokio::test(start_paused = true)]
async fn the_kit_fits_into_a_small_store() {
    for case in CASES {
        case.run(&MemoryStore::new().max_records(33)).await;
    }
    run_the_kit(&MemoryStore::new().max_records(158)).await;
}
