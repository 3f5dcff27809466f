//! Plays generated clicks and faults against the printed payment form, `buy` and consumer.
//!
//! `TOWER_IDEMPOTENCY_SEED=7` repeats one story, and a range such as `0..1000` plays more. A seed fixes the events, but
//! not which of two concurrent clicks wins. `oracle.rs` has the invariants, and the cases that are left to an operator.

mod clicks;
mod database;
mod events;
mod faults;
mod oracle;
mod process;
mod story;

use std::{cell::RefCell, collections::BTreeMap, env, ops::Range};

use futures_util::future::join_all;
use support::rounds;

use self::{
    oracle::Finding,
    story::{Site, Story},
};

/// How many stories of one handler run at the same time.
const SITES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Handler {
    Form,
    Buy,
    Consumer,
}

#[tokio::test]
async fn the_printed_form_keeps_every_invariant() {
    check(Handler::Form, &[Finding::Paid, Finding::Refunded, Finding::Crashed, Finding::Recovered]).await;
}

#[tokio::test]
async fn the_printed_api_handler_keeps_every_invariant() {
    check(Handler::Buy, &[Finding::Paid, Finding::Crashed, Finding::Recovered]).await;
}

#[tokio::test]
async fn the_printed_consumer_keeps_every_invariant() {
    check(Handler::Consumer, &[Finding::Paid, Finding::Crashed, Finding::Recovered]).await;
}

/// `expected` is what the default seeds have to bring about, or they would test too little.
async fn check(handler: Handler, expected: &[Finding]) {
    let chosen = chosen_seeds();
    let seeds = chosen.clone().unwrap_or(0..rounds(600) as u64);
    let queue = RefCell::new(seeds.clone());
    let next_seed = || queue.borrow_mut().next();
    let found = RefCell::new(BTreeMap::<Finding, BTreeMap<u64, String>>::new());
    join_all((0..SITES).map(async |_| {
        let mut site = Site::open(handler).await;
        while let Some(seed) = next_seed() {
            let (findings, trace) = Story::play(&mut site, seed).await;
            for finding in findings {
                found.borrow_mut().entry(finding).or_default().insert(seed, trace.clone());
            }
        }
    }))
    .await;

    let found = found.into_inner();
    println!("{handler:?}, seeds {seeds:?}:");
    for (finding, stories) in &found {
        println!("{:6} {finding:?}, as in {:?}", stories.len(), Vec::from_iter(stories.keys().take(5)));
    }
    let broken = found.iter().filter(|(finding, _)| matches!(finding, Finding::Broken(_)));
    let traces = Vec::from_iter(broken.filter_map(|(_, stories)| stories.values().next().cloned()));
    assert!(traces.is_empty(), "{}", traces.join("\n\n"));
    for finding in expected {
        assert!(chosen.is_some() || found.contains_key(finding), "no story has {finding:?}");
    }
}

fn chosen_seeds() -> Option<Range<u64>> {
    let text = env::var("TOWER_IDEMPOTENCY_SEED").ok()?;
    let number = |text: &str| text.parse::<u64>().unwrap();
    Some(text.split_once("..").map_or_else(|| number(&text)..number(&text) + 1, |(from, to)| number(from)..number(to)))
}
