//! Chooses the seeds of a test, and sums up their histories.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{self, Write},
    ops::Range,
};

use super::{
    books::EVENTS,
    handler::{INGREDIENTS, RESUMABLE_INGREDIENTS},
    ledger::Ledger,
    limits::Limit,
    setup::Setup,
};

const SEED: &str = "TOWER_IDEMPOTENCY_SEED";

/// What happens only to handlers that are not resumable.
const NEVER_RESUMABLE: [&str; 3] =
    ["a one-time code is used twice", "the gateway refuses other parameters", "the gateway forgets a key"];

#[derive(Debug, Default)]
pub(crate) struct Report {
    is_resumable: bool,
    histories: usize,
    /// How many of them are sales, and how many of those end half done.
    sales: usize,
    half_done: usize,
    /// How many histories each limit has excused.
    excused: BTreeMap<Limit, usize>,
    /// For each broken promise, the length, seed and text of the histories that break it.
    broken: BTreeMap<&'static str, Vec<(usize, u64, String)>>,
    occurred: BTreeSet<String>,
}

/// Returns these seeds, or the one that the environment names.
pub(crate) fn seeds(all: Range<u64>) -> Range<u64> {
    env::var(SEED).map(|seed| seed.parse().unwrap()).map_or(all, |seed| seed..seed + 1)
}

impl Report {
    pub(crate) fn add(&mut self, seed: u64, setup: &Setup, ledger: &Ledger) {
        let mut ledger = ledger.lock();
        (self.histories, self.is_resumable) = (self.histories + 1, setup.program.is_resumable);
        ledger.excuses.iter().for_each(|limit| *self.excused.entry(*limit).or_default() += 1);
        if setup.program.sale().is_some() {
            self.sales += 1;
            self.half_done += usize::from(ledger.books.is_half_done);
        }
        let has_occurred = NEVER_RESUMABLE.iter().any(|event| ledger.occurred.contains(*event));
        ledger
            .require(!(self.is_resumable && has_occurred), "resumable work repeats a call only in time and unchanged");
        self.occurred.append(&mut ledger.occurred);
        let Some(promise) = ledger.broken else { return };
        let length = ledger.history.len();
        let start = if env::var_os(SEED).is_some() { 0 } else { length.saturating_sub(40) };
        let text = format!("{setup}{}", ledger.history[start..].join("\n"));
        self.broken.entry(promise).or_default().push((length, seed, text));
    }

    /// Fails if a promise was broken, or if an ingredient or one of these troubles has never occurred.
    pub(crate) fn conclude(mut self, troubles: impl IntoIterator<Item = String>) {
        let Self { histories, sales, half_done, excused, .. } = &self;
        // Unlike `println!`, this shows when the test passes too.
        let count = format!("{histories} histories, {sales} sales: {half_done} end half done; excused: {excused:?}");
        io::stderr().write_all((count + "\n").as_bytes()).unwrap();
        for (promise, histories) in &mut self.broken {
            histories.sort();
            let (count, (_, seed, text)) = (histories.len(), &histories[0]);
            let seeds: Vec<_> = histories.iter().map(|(_, seed, _)| seed).take(10).collect();
            println!("\n{count} of {} histories break \"{promise}\", such as {seeds:?}.", self.histories);
            println!("{SEED}={seed} repeats the shortest: {text}");
        }
        let ingredients = if self.is_resumable { &RESUMABLE_INGREDIENTS[..] } else { &INGREDIENTS };
        let events = EVENTS.into_iter().filter(|event| !self.is_resumable || !NEVER_RESUMABLE.contains(event));
        let expected =
            ingredients.iter().copied().chain(events).chain(["Layer", "RecommendedLayer", "Once"]).map(str::to_owned);
        let is_missing = |what: &String| env::var_os(SEED).is_none() && !self.occurred.contains(what);
        let (broken, missing) = (self.broken.keys(), Vec::from_iter(expected.chain(troubles).filter(is_missing)));
        assert!(
            self.broken.is_empty() && missing.is_empty(),
            "broken promises: {broken:?}; no history has {missing:?}"
        );
    }
}
