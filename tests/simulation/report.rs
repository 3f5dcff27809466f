//! Chooses a test's seeds, and summarizes their histories.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fmt::Display,
    io::{self, Write},
    ops::Range,
    time::Duration,
};

use support::deadline::Deadline;

use super::{
    handler::{INGREDIENTS, RESUMABLE_INGREDIENTS},
    ledger::Ledger,
    limits::Limit,
    setup::Setup,
    shop_ledger::EVENTS,
};

const SEED: &str = "TOWER_IDEMPOTENCY_SEED";

/// What happens only to handlers that are not resumable.
const NEVER_RESUMABLE: [&str; 2] = ["a one-time code is used twice", "the gateway refuses other parameters"];

#[derive(Debug, Default)]
pub(crate) struct Report {
    is_resumable: bool,
    histories: usize,
    /// How many of them are sales, and how many of those are left to the operator.
    sales: usize,
    half_done: usize,
    /// How many histories each limit has excused.
    excused: BTreeMap<Limit, usize>,
    /// For each broken promise, the length, seed and text of the histories that break it.
    broken: BTreeMap<&'static str, Vec<(usize, u64, String)>>,
    occurred: BTreeSet<String>,
}

/// Returns these seeds, or those that the environment names, such as `7` or `1000..5000`.
pub(crate) fn seeds(all: Range<u64>) -> Range<u64> {
    let Ok(text) = env::var(SEED) else { return all };
    let number = |text: &str| text.parse::<u64>().unwrap();
    text.split_once("..").map_or_else(|| number(&text)..number(&text) + 1, |(from, to)| number(from)..number(to))
}

/// Reports the seed if its history has computed or been blocked for this long.
pub(crate) fn deadline(seed: u64, limit: Duration) -> Deadline {
    Deadline::after(limit, format!("{SEED}={seed} repeats the history"))
}

impl Report {
    pub(crate) fn add(&mut self, seed: u64, setup: &Setup, ledger: &Ledger) {
        let mut entries = ledger.lock();
        self.is_resumable = setup.program.is_resumable;
        if setup.program.sale().is_some() {
            self.sales += 1;
            self.half_done += usize::from(entries.shop.is_half_done);
        }
        let has_occurred = NEVER_RESUMABLE.iter().any(|event| entries.occurred.contains(*event));
        entries.require(!(self.is_resumable && has_occurred), "resumable work repeats a call only unchanged");
        drop(entries);
        self.add_history(seed, setup, ledger);
    }

    pub(super) fn add_history(&mut self, seed: u64, setup: &dyn Display, ledger: &Ledger) {
        let mut ledger = ledger.lock();
        self.histories += 1;
        ledger.excuses.iter().for_each(|limit| *self.excused.entry(*limit).or_default() += 1);
        self.occurred.append(&mut ledger.occurred);
        let Some(promise) = ledger.broken else { return };
        let length = ledger.history.len();
        let start = if env::var(SEED).is_ok_and(|seed| !seed.contains("..")) { 0 } else { length.saturating_sub(40) };
        let text = format!("{setup}{}", ledger.history[start..].join("\n"));
        self.broken.entry(promise).or_default().push((length, seed, text));
    }

    /// Fails if a promise was broken, or if an ingredient or one of these troubles has never occurred.
    pub(crate) fn conclude(self, troubles: impl IntoIterator<Item = String>) {
        let is_resumable = self.is_resumable;
        let ingredients = if is_resumable { &RESUMABLE_INGREDIENTS[..] } else { &INGREDIENTS };
        let events = EVENTS.into_iter().filter(|event| !is_resumable || !NEVER_RESUMABLE.contains(event));
        let expected = ingredients.iter().copied().chain(events).chain(["Layer", "RecommendedLayer", "Once"]);
        self.require(expected.map(str::to_owned).chain(troubles));
    }

    /// Fails if a promise was broken, or if one of these things has never occurred.
    pub(super) fn require(mut self, expected: impl Iterator<Item = String>) {
        let Self { histories, sales, half_done, excused, .. } = &self;
        let sales =
            if *sales > 0 { format!(", {sales} sales: {half_done} left to an operator") } else { String::new() };
        // Unlike `println!`, this shows when the test passes too.
        let count = format!("{histories} histories{sales}; excused: {excused:?}");
        io::stderr().write_all((count + "\n").as_bytes()).unwrap();
        for (promise, histories) in &mut self.broken {
            histories.sort();
            let (count, (_, seed, text)) = (histories.len(), &histories[0]);
            let seeds: Vec<_> = histories.iter().map(|(_, seed, _)| seed).take(10).collect();
            println!("\n{count} of {} histories break \"{promise}\", such as {seeds:?}.", self.histories);
            println!("{SEED}={seed} repeats the shortest: {text}");
        }
        let is_missing = |what: &String| env::var_os(SEED).is_none() && !self.occurred.contains(what);
        let (broken, missing) = (self.broken.keys(), Vec::from_iter(expected.filter(is_missing)));
        assert!(
            self.broken.is_empty() && missing.is_empty(),
            "broken promises: {broken:?}; no history has {missing:?}"
        );
    }
}
