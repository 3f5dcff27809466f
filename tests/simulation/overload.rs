//! A store of limited capacity returns from an outage. The writes that have waited for it do not overload it, and those
//! that only free a key do not delay those that save a retraction.
//!
//! The plans stay within the conditions that docs/guarantees.md states for that promise, and nothing is excused.

mod busy;
mod flood;
mod history;
mod plan;
mod restart;
mod store;

use std::iter::empty;

use super::histories::{for_each_seed, on_paused_time};

#[test]
fn the_backlog_of_an_outage_fails_no_new_job_and_costs_no_lease_and_no_response() {
    let report = for_each_seed(120, 5_000, |seed, report| {
        let plan = plan::Plan::generate(seed);
        let ledger = on_paused_time(seed, history::play(seed, &plan));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(plan::all_choices());
}

#[test]
fn no_number_of_failed_claims_lets_a_recovery_send_a_retracted_call_after_a_restart() {
    let report = for_each_seed(100, 2_000, |seed, report| {
        let plan = restart::Plan::generate(seed);
        let ledger = on_paused_time(seed, restart::play(seed, &plan));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(restart::all_choices());
}

#[test]
fn other_ready_tasks_do_not_keep_the_keys_of_an_outage_blocked() {
    let report = for_each_seed(12, 200, |seed, report| {
        let plan = busy::Plan::generate(seed);
        let ledger = on_paused_time(seed, busy::play(seed, &plan));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(busy::all_choices());
}

#[test]
fn an_outage_with_more_failed_claims_than_places_blocks_neither_its_first_nor_its_last_keys() {
    let report = for_each_seed(1, 10, |seed, report| {
        let plan = flood::Plan::generate(seed);
        let ledger = on_paused_time(seed, flood::play(seed, &plan));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(empty());
}
