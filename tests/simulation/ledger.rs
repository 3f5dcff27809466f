//! What really happened in one history, and the promises that it is judged by.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use fastrand::Rng;
use tokio::time::Instant;
use tower_idempotency::StoredResponse;

/// The ledger of a history. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Ledger(Arc<Mutex<Entries>>);

#[derive(Debug)]
pub(super) struct Entries {
    pub(super) rng: Rng,
    /// Whether the faults have stopped.
    pub(super) is_healed: bool,
    pub(super) refuses_reruns: bool,
    /// Whether anything has happened outside of the database.
    pub(super) has_effect: bool,
    /// Whether a process has died, the engine has failed a step, or a run has ended without saying that it did nothing.
    pub(super) may_be_unknown: bool,
    /// The steps that the engine has reported as finished.
    pub(super) finished: BTreeSet<String>,
    /// The committed writes.
    pub(super) rows: Vec<String>,
    /// The committed receipts, by the hash of their name.
    pub(super) receipts: BTreeMap<String, StoredResponse>,
    /// The names of their transactions.
    pub(super) committed: BTreeSet<String>,
    /// The first promise that was broken. The history ends there.
    pub(super) broken: Option<&'static str>,
    pub(super) history: Vec<String>,
    calls: usize,
    runs: usize,
    success: Option<String>,
    start: Instant,
}

impl Ledger {
    pub(super) fn new(rng: Rng, refuses_reruns: bool) -> Self {
        Self(Arc::new(Mutex::new(Entries {
            rng,
            is_healed: false,
            refuses_reruns,
            has_effect: false,
            may_be_unknown: false,
            finished: BTreeSet::new(),
            rows: Vec::new(),
            receipts: BTreeMap::new(),
            committed: BTreeSet::new(),
            broken: None,
            history: Vec::new(),
            calls: 0,
            runs: 0,
            success: None,
            start: Instant::now(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap()
    }

    /// Returns a number below `sides`. Low numbers are harmless, and it is 0 once the faults have stopped.
    pub(super) fn roll(&self, sides: u64) -> u64 {
        let mut entries = self.lock();
        if entries.is_healed { 0 } else { entries.rng.u64(..sides) }
    }

    pub(super) fn note(&self, event: String) {
        self.lock().note(event);
    }
}

impl Entries {
    fn note(&mut self, event: String) {
        if self.broken.is_none() {
            self.history.push(format!("{:>6} ms  {event}", self.start.elapsed().as_millis()));
        }
    }

    pub(super) fn require(&mut self, holds: bool, promise: &'static str) {
        if !holds {
            self.broken.get_or_insert(promise);
        }
    }

    /// Counts a store call. Returns whether there were so many that the engine must be in a loop without a pause.
    pub(super) fn is_spinning(&mut self) -> bool {
        self.calls += 1;
        self.require(self.calls < 5000, "the engine never spins");
        self.calls >= 5000
    }

    /// Returns the number of the run.
    pub(super) fn run_begins(&mut self, instance: usize, attempt: u32) -> usize {
        self.runs += 1;
        self.note(format!("run {} begins on instance {instance} as attempt {attempt}", self.runs));
        self.require(!(self.has_effect && self.refuses_reruns), "Refuse never reruns");
        self.require(!(self.has_effect && attempt == 1), "a second run is always told");
        self.runs
    }

    pub(super) fn step_begins(&mut self, run: usize, name: &str) {
        self.note(format!("run {run} begins step {name}"));
        self.require(!self.finished.contains(name), "a finished step never runs again");
    }

    /// Judges a success, which names its run and then the rows that it claims to have written.
    pub(super) fn success(&mut self, answer: &str) {
        self.note(format!("a client gets {answer:?}, and the rows are {:?}", self.rows));
        let is_written = answer.split(',').skip(1).all(|row| self.rows.iter().any(|other| other == row));
        self.require(is_written, "a reported success has all its writes");
        self.require(BTreeSet::from_iter(&self.rows).len() == self.rows.len(), "a write commits once");
        let is_same = self.success.get_or_insert_with(|| answer.to_owned()) == answer;
        self.require(is_same || !self.refuses_reruns, "without reruns, a key has one response");
    }
}
