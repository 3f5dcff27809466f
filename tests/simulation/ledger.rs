//! The oracle: records what really happened in one history, and checks it against the guarantees.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use fastrand::Rng;
use tokio::time::Instant;
use tower_idempotency::{StoredResponse, store::RecordId};

use super::{
    calls::{Calls, RunCalls},
    capacity::{Capacity, RESULT_DROPPED},
    client::Answer,
    handler::Failure,
    limits::Limit,
    reruns::Reruns,
    setup::{Front, Setup},
    shop_ledger::ShopLedger,
    warnings::Alarm,
    world::Trouble,
};

const ONE_RESPONSE: &str = "a final response is what every later retry gets";
const ALL_WRITES: &str = "a reported success has each of its writes exactly once";
const NO_WRITES: &str = "a run that reports a rollback has left no write";
const NO_MISTAKE: &str = "a mistake in the handler never turns into a success";

/// The ledger of a history. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Ledger(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
pub(crate) struct Entries {
    /// Whether the faults have stopped.
    pub(crate) is_healed: bool,
    pub(super) refuses_reruns: bool,
    pub(super) reruns: Reruns,
    /// The limits that are in force.
    pub(super) capacity: Capacity,
    pub(crate) payload_bytes: usize,
    /// Whether the network has fewer faults, so that a run can reach the end of a long loop.
    pub(super) is_calm: bool,
    /// Whether an operator has let the work resume.
    pub(super) is_resumed: bool,
    /// What warnings have pointed to since the operator last looked.
    pub(super) alarms: BTreeSet<Alarm>,
    pub(crate) is_resumable: bool,
    /// Whether anything has happened outside of the transaction of a run.
    pub(crate) has_effect: bool,
    /// Whether a process has died or a transaction has begun. In plain mode, also whether the engine has failed a step,
    /// or a run has ended without saying that it did nothing.
    pub(super) may_be_unknown: bool,
    /// Whether a call that is a mistake has returned `Ok`.
    pub(super) has_passed_mistake: bool,
    /// Whether the recovery function is running, whether it was ever called, and whether it has begun to undo the work.
    pub(super) is_recovering: bool,
    pub(crate) has_recovery: bool,
    pub(super) has_begun_undo: bool,
    /// The receipts after whose failure a handler has gone on, and whether one of them was refused afterwards.
    pub(super) given_up: BTreeSet<String>,
    pub(super) is_held_up: bool,
    /// The limits that have excused this history.
    pub(super) excuses: BTreeSet<Limit>,
    /// How often an instance or a call of the store has met a trouble.
    pub(super) troubles: usize,
    pub(super) calls: Calls,
    /// Whether a sale has called a step or a receipt whose work has not begun.
    pub(crate) is_calling: bool,
    /// The steps that the engine has reported as finished, each with its key.
    pub(super) finished: BTreeMap<String, String>,
    /// The committed writes.
    pub(crate) rows: Vec<Row>,
    /// The receipts in the simulated database, by their key and the hash of their name.
    pub(super) receipts: BTreeMap<String, BTreeMap<String, StoredResponse>>,
    /// The runs whose response the store has failed to confirm. The client may get it all the same.
    pub(super) unconfirmed: BTreeSet<usize>,
    pub(crate) shop: ShopLedger,
    /// A run's number is its position.
    pub(crate) runs: Vec<RunEntry>,
    /// The first promise that was broken. The history ends there.
    pub(super) broken: Option<&'static str>,
    pub(super) history: Vec<String>,
    /// The ingredients, troubles and reactions that have occurred.
    pub(super) occurred: BTreeSet<String>,
    seed: u64,
    /// One for each place, so the order of joined futures does not change their luck.
    dice: BTreeMap<String, Rng>,
    store_calls: usize,
    /// The latest record that was completed.
    pub(super) completed: Option<RecordId>,
    /// The run whose response is final.
    pub(super) settled: Option<usize>,
    first_answer: Option<usize>,
    start: Option<Instant>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) name: String,
    /// The run in whose transaction it was written, or `None` for a transaction with a receipt.
    pub(crate) run: Option<usize>,
}

#[derive(Debug, Default)]
pub(crate) struct RunEntry {
    pub(super) is_nested: bool,
    /// What the handler has returned. A success names the rows that it believes to exist.
    pub(super) ending: Option<Result<Vec<String>, Failure>>,
    /// The rows that its transaction has accepted.
    pub(crate) written: Vec<String>,
    /// The rows whose `commit_once` has failed, so the handler believes that they do not exist.
    pub(super) denied: BTreeSet<String>,
    pub(crate) transaction: Fate,
    /// Whether PostgreSQL has aborted the transaction after a statement. A refusal is then stored without the writes.
    pub(crate) is_aborted: bool,
    /// Whether the engine has a reason to replace its response by a request for a retry.
    pub(crate) is_in_doubt: bool,
    /// Whether one of its steps, receipts or writes has succeeded.
    pub(super) has_progress: bool,
    /// Whether one of its steps or receipts has.
    pub(crate) has_step: bool,
    pub(super) is_recovery: bool,
    /// The steps that it has begun, or whose result it has got.
    pub(crate) met: BTreeSet<String>,
    /// The steps and receipts whose work is under way.
    pub(super) at_work: BTreeSet<String>,
    pub(super) calls: RunCalls,
    /// How many charges the gateway had made when it ended.
    pub(super) charges: usize,
    /// Whether the set-up says that its response is an interruption.
    pub(super) is_interrupted: bool,
}

/// What has become of the transaction of a run, from best to worst.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    #[default]
    Sound,
    /// The handler has used it where it must not.
    Misused,
    /// It is open, and the database will refuse to commit it.
    Doomed,
    /// The server or the driver has ended it.
    Ended,
}

impl Ledger {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Entries { seed, start: Some(Instant::now()), ..Entries::default() })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap()
    }

    /// Returns a number below `sides`. Low numbers are harmless, and it is 0 once the faults have stopped.
    pub(crate) fn roll(&self, place: &str, sides: u64) -> u64 {
        let mut entries = self.lock();
        if entries.is_healed { 0 } else { entries.dice(place).u64(..sides) }
    }

    /// Returns the result of a commit or of an enclosing step.
    pub(crate) fn payload(&self) -> String {
        "x".repeat(self.lock().payload_bytes)
    }

    /// Returns one of these troubles in a third of all calls.
    pub(crate) fn trouble(&self, place: &str, troubles: &[Trouble]) -> Option<Trouble> {
        let count = troubles.len() as u64;
        self.roll(place, 3 * count).checked_sub(2 * count).map(|index| troubles[index as usize])
    }

    pub(crate) fn note(&self, event: String) {
        self.lock().note(event);
    }

    /// Notes an ingredient, a trouble or a reaction.
    pub(crate) fn occurs(&self, what: impl Into<String>) {
        self.lock().occurred.insert(what.into());
    }

    pub(crate) fn befalls(&self, run: usize, fate: Fate) {
        let mut entries = self.lock();
        entries.note(format!("the transaction of run {run} is {fate:?}"));
        entries.may_be_unknown = true;
        entries.runs[run].transaction = fate.max(entries.runs[run].transaction);
    }
}

impl RunEntry {
    /// Returns whether the handler has asked for a commit.
    fn commits(&self) -> bool {
        matches!(self.ending, Some(Ok(_))) || self.ending == Some(Err(Failure::DeclinedAndDone)) && !self.is_aborted
    }
}

impl Entries {
    pub(super) fn dice(&mut self, place: &str) -> &mut Rng {
        if !self.dice.contains_key(place) {
            let seed = place.bytes().fold(!self.seed, |seed, byte| Rng::with_seed(seed).u64(..) ^ u64::from(byte));
            self.dice.insert(place.to_owned(), Rng::with_seed(seed).fork());
        }
        self.dice.get_mut(place).unwrap()
    }

    pub(super) fn note(&mut self, event: String) {
        if self.broken.is_none() {
            self.history.push(format!("{:>6} ms  {event}", self.start.unwrap().elapsed().as_millis()));
        }
    }

    pub(crate) fn require(&mut self, holds: bool, promise: &'static str) {
        if !holds {
            self.broken.get_or_insert(promise);
        }
    }

    /// The same for a promise that one of these limits excuses, if it applies.
    pub(super) fn require_unless(&mut self, holds: bool, promise: &'static str, limits: &[(Limit, bool)]) {
        let excuse = limits.iter().find(|(_, applies)| *applies && !holds);
        self.excuses.extend(excuse.map(|(limit, _)| *limit));
        self.require(holds || excuse.is_some(), promise);
    }

    pub(super) fn dropped_result(&self) -> (Limit, bool) {
        (Limit::ResultTooLarge, self.occurred.contains(RESULT_DROPPED))
    }

    /// Counts a store call. Returns whether there were so many that the engine must be in a loop without a pause.
    pub(super) fn is_spinning(&mut self) -> bool {
        self.store_calls += 1;
        self.require(self.store_calls < 5000, "the engine never spins");
        self.store_calls >= 5000
    }

    /// Returns the number of the run.
    pub(super) fn run_begins(&mut self, key: &str, attempt: u32, is_nested: bool) -> usize {
        let run = self.runs.len();
        self.runs.push(RunEntry { is_nested, ..RunEntry::default() });
        self.note(format!("run {run} begins as attempt {attempt} of the key {key}"));
        (self.runs[run].calls.attempt, self.runs[run].calls.needs_no_consent) = (attempt, is_nested);
        if !is_nested {
            self.handler_is_entered();
            self.check_free_key(attempt);
            self.require(!(self.has_effect && self.refuses_reruns) || self.is_resumed, "Refuse never reruns");
            self.require(!(self.has_effect && attempt == 1), "a second run is always told");
            self.require(!self.has_begun_undo, "no handler begins once its work is being undone");
        }
        run
    }

    /// Returns the number of the run. `is_retry` is `true` for the function of `recover_from`.
    pub(super) fn recovery_begins(&mut self, is_own_key: bool, attempt: u32, is_retry: bool) -> usize {
        let run = self.runs.len();
        self.runs.push(RunEntry { is_recovery: true, has_step: is_retry, ..RunEntry::default() });
        self.note(format!("run {run} begins to recover, as attempt {attempt}"));
        (self.runs[run].calls.attempt, self.runs[run].calls.needs_no_consent) = (attempt, !is_retry);
        self.require(is_own_key, "a recovery gets only the records of its own layer");
        self.require(!self.is_recovering, "a recovery never runs twice at once");
        self.require(attempt > 1, "a second run is always told");
        self.check_free_key(attempt);
        (self.is_recovering, self.has_recovery, self.may_be_unknown) = (true, true, true);
        run
    }

    /// `is_sent` is `false` if the call is about to say that it has sent nothing.
    pub(super) fn step_begins(&mut self, run: usize, name: &str, is_sent: bool) {
        self.note(format!("run {run} begins step {name}{}", if is_sent { "" } else { ", which sends nothing" }));
        self.is_calling = false;
        self.work_begins(run, name);
        if is_sent {
            self.sends(run, name);
        } else {
            self.calls.retracted.insert(name.to_owned());
        }
        self.runs[run].met.insert(name.to_owned());
        let RunEntry { met, is_nested, .. } = &self.runs[run];
        let excess = self.capacity.max_steps.filter(|_| !is_nested).map_or(0, |most| met.len().saturating_sub(most));
        self.require(excess == 0, "no step starts beyond max_steps");
        self.require(!self.finished.contains_key(name), "a finished step never runs again");
    }

    pub(super) fn has_row(&self, name: &str) -> bool {
        self.rows.iter().any(|row| row.name == name || row.name.split(':').next() == Some(name))
    }

    /// Judges what a client gets. A response that looks final and was not stored shows when a retry gets another one.
    pub(crate) fn answer(&mut self, answer: Answer, setup: &Setup) {
        let rows: Vec<_> = self.rows.iter().map(|row| &row.name).collect();
        self.note(format!("a client gets {answer:?}, and the rows are {rows:?}"));
        if let Answer::ResponseOf(run) = answer {
            let is_same = *self.first_answer.get_or_insert(run) == run;
            self.require(
                is_same || !self.refuses_reruns || self.has_recovery || self.is_resumed,
                "without reruns, a key has one response",
            );
            let is_success = matches!(self.runs[run].ending, Some(Ok(_)));
            if !self.unconfirmed.contains(&run) {
                self.settle(run);
                *(if is_success { &mut self.shop.was_sold } else { &mut self.shop.was_refused }) = true;
            } else {
                self.judge_response(run);
                // In plain mode, the result of a `Once` does not show that it is a refusal.
                let is_seen = self.is_resumable || setup.front != Front::Once;
                self.shop.was_refused |= !is_success && is_seen && self.runs[run].has_step;
            }
        }
        // The key is free afterwards, so a duplicate that is still on its way may buy the ticket.
        if let Answer::RefusalOf(run) = answer {
            let is_unpaid = !self.shop.charges[..self.runs[run].charges].contains(&0);
            self.require(is_unpaid, "a refusal that is not stored never hides a charge");
            let is_open = self.runs[..run].iter().any(|earlier| earlier.has_step);
            self.require(!is_open, "a refusal that is not stored leaves nothing for a recovery to finish");
        }
        self.judge_rows();
    }

    /// Also judges what holds only if the store is reliable and one client retries. `first_run` is the number that a run
    /// of this delivery has.
    pub(crate) fn reliable_answer(&mut self, answer: Answer, first_run: usize, setup: &Setup) {
        let settled = self.settled;
        self.answer(answer, setup);
        self.require(settled.is_none_or(|run| answer == Answer::ResponseOf(run)), ONE_RESPONSE);
        // `judge_untroubled` judges resumable work.
        let Some(run) = self.runs.get(first_run).filter(|_| !self.is_resumable) else { return };
        let stores_errors = setup.front != Front::Once;
        let has_left_out = |earlier: &RunEntry| !earlier.is_nested && !earlier.met.is_subset(&run.met);
        let has_debt = self.runs[..first_run].iter().any(has_left_out);
        let is_due = match run.ending {
            Some(Ok(_)) => run.transaction == Fate::Sound,
            Some(Err(Failure::DeclinedAndDone)) => stores_errors && run.transaction == Fate::Sound,
            Some(Err(Failure::Declined)) => stores_errors && matches!(run.transaction, Fate::Sound | Fate::Doomed),
            _ => false,
        };
        let is_sent = answer == Answer::ResponseOf(first_run);
        self.require(
            is_sent || !is_due || run.is_in_doubt || has_debt,
            "a response is sent unless something is in doubt",
        );
    }

    /// Judges a response that is final, because it is in the store or a client was told so.
    pub(super) fn settle(&mut self, run: usize) {
        let is_same = *self.settled.get_or_insert(run) == run;
        self.require(is_same, ONE_RESPONSE);
        self.judge_response(run);
        self.judge_open_steps();
        let is_denied = self.runs[run].denied.iter().any(|name| self.has_row(name));
        self.require(!is_denied, "a final response never denies a commit");
    }

    fn judge_response(&mut self, run: usize) {
        let run = &self.runs[run];
        let claimed = run.ending.iter().flatten().flatten();
        let is_written = !run.commits() || claimed.chain(&run.written).all(|name| self.has_row(name));
        let rules = [
            (is_written, ALL_WRITES),
            (!(self.has_passed_mistake && run.commits()), NO_MISTAKE),
            (run.ending != Some(Err(Failure::Ours)), "our failure is never the final response"),
            (run.transaction != Fate::Ended, "a run whose transaction has ended is interrupted"),
            (!(run.transaction == Fate::Doomed && run.commits()), "a refused commit is never a success"),
            (!run.is_interrupted, "an interruption is never the final response"),
        ];
        for (holds, promise) in rules {
            self.require(holds, promise);
        }
    }

    fn judge_rows(&mut self) {
        let names: BTreeSet<_> = self.rows.iter().map(|row| &row.name).collect();
        self.require(names.len() == self.rows.len(), "a write commits once");
        let is_wanted = |row: &Row| {
            let run = row.run.map(|run| &self.runs[run]);
            run.is_none_or(|run| run.commits() && run.transaction == Fate::Sound && run.written.contains(&row.name))
        };
        self.require(self.rows.iter().all(is_wanted), NO_WRITES);
    }

    /// Judges the end of a history, when nothing is on its way any more and the faults have stopped.
    pub(crate) fn close(&mut self, last: Answer, setup: &Setup, is_left_to_recovery: bool) {
        if let Some(run) = self.settled {
            self.settle(run);
            // An outer layer has stored the response that the inner one could not.
            let is_unsaved =
                setup.has_outer_layer && self.unconfirmed.iter().any(|run| last == Answer::ResponseOf(*run));
            self.require_unless(last == Answer::ResponseOf(run), ONE_RESPONSE, &[(Limit::UnsavedResponse, is_unsaved)]);
        }
        self.judge_rows();
        let mut writers = self.rows.iter().filter_map(|row| row.run).filter(|run| !self.runs[*run].is_nested);
        let is_reported = writers.all(|run| last == Answer::ResponseOf(run));
        self.require(is_reported, NO_WRITES);
        self.require(!self.has_passed_mistake, NO_MISTAKE);
        let limits = [
            (Limit::RefundBegun, is_left_to_recovery),
            (Limit::CommitAfterReaction, self.is_held_up),
            self.dropped_result(),
        ];
        let has_finished = last != Answer::TryAgain || setup.program.has_mistake;
        self.require_unless(has_finished, "once faults stop, every key finishes", &limits);
        let is_refused = self.refuses_reruns || self.calls.consents.is_some() || setup.runs_at_most_once();
        let is_touched = if self.is_resumable { self.is_touched() } else { self.has_effect || self.may_be_unknown };
        let has_reason = is_refused && is_touched;
        self.require(last != Answer::OutcomeUnknown || has_reason, "a key waits for an operator only with a reason");
    }
}
