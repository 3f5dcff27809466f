//! An order with several lines goes through outages of hours to weeks, with the default `retention` and
//! `repeat_steps_for`. An operator intervenes during and after the outages, and then the gateway's ledger must be
//! correct.

mod gateway;
mod history;
mod order;
mod plan;

use super::{histories::for_each_seed, operator::COMMANDS};

/// What the test has to see happen, besides each choice of a plan.
const EVENTS: [&str; 18] = [
    "the service is down",
    "an outage lasts for weeks",
    "the client never returns",
    "the client returns",
    "a completed key expires",
    "the gateway has forgotten the key of an unresolved step",
    "the gateway repeats its 500",
    "the gateway responds with 429",
    "the gateway has no keys",
    "a line is booked",
    "a line is refunded",
    "a refund follows a failed commit",
    "an order is recovered",
    "a lookup misses a charge",
    "a step is called between its lookup and the command",
    "the operator declines a charge",
    "a command is rejected",
    "release",
];

#[test]
fn a_long_outage_ends_with_a_correct_ledger() {
    let report = for_each_seed(288, 12_000, |seed, report| {
        let (plan, ledger) = history::simulate(seed);
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    report.require(EVENTS.into_iter().chain(COMMANDS).map(str::to_owned).chain(plan::all_choices()));
}

#[test]
fn a_seed_repeats_its_outages() {
    let _listening = super::warnings::listen();
    for seed in (0..48).step_by(5) {
        let history = || history::simulate(seed).1.lock().history.clone();
        assert_eq!(history(), history(), "seed {seed}");
    }
}
