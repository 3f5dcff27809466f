//! Records each run's calls and decisions, and checks them against the guarantees of resumable mode.

use std::collections::{BTreeMap, BTreeSet};

use super::{client::Answer, handler::Failure, ledger::Entries, limits::Limit};

const DECISION_HOLDS: &str = "a decision on which a call depends never changes";

/// What the calls of all runs have done.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// For each step, the runs of its calls that may have arrived.
    sent: BTreeMap<String, Vec<usize>>,
    /// The steps with a call that has sent nothing.
    pub(super) retracted: BTreeSet<String>,
    /// The steps whose result has reached the record, even if their run has not learnt of that.
    pub(super) stored: BTreeSet<String>,
    /// What an operator finds for the steps of a handler that is no shop.
    pub(super) replies: BTreeMap<String, usize>,
    /// The steps that have written in the transaction of their run, so they stay unfinished while the work goes on.
    pub(super) writing: BTreeSet<String>,
    /// Whether an operator has retracted a step that the work had left behind unfinished.
    pub(super) is_overtaken: bool,
    /// The steps that a handler has said it can do without.
    pub(super) optional: BTreeSet<String>,
    /// The attempts to which the callback of `ask` has agreed, if there is one.
    pub(super) consents: Option<BTreeSet<u32>>,
    /// The decisions on which a call may depend, and the values of those on which one does.
    may_be_saved: BTreeSet<String>,
    pub(super) saved: BTreeMap<String, String>,
    /// Whether a client has seen the first run fail before it had sent anything.
    is_free: bool,
}

/// What the calls of one run have done.
#[derive(Debug, Default)]
pub(crate) struct RunCalls {
    pub(super) attempt: u32,
    /// Whether it may repeat the steps of others without consent, as the function of `recover` may.
    pub(super) needs_no_consent: bool,
    /// The calls that have no result, and were not skipped.
    open: BTreeSet<String>,
    skipped: BTreeSet<String>,
    /// The calls that are under way, and whether each is an item.
    running: BTreeMap<String, bool>,
    /// The calls beside which another one was under way, and whether that was an item.
    beside: BTreeSet<(String, bool)>,
    decided: BTreeMap<String, String>,
}

impl Calls {
    /// Returns whether a step was called, and the handler has retracted each call.
    pub(super) fn is_unsent(&self, name: &str) -> bool {
        self.retracted.contains(name) && !self.sent.contains_key(name)
    }

    /// Notes that an operator has found no trace of a step, so it may be called once more, or never again.
    pub(super) fn retract(&mut self, name: &str) {
        self.sent.entry(name.to_owned()).and_modify(Vec::clear);
    }
}

impl Entries {
    /// Notes the call of a step, an item, a commit or a nested `Once`.
    pub(super) fn call_begins(&mut self, run: usize, name: &str, is_item: bool) {
        let entry = &mut self.runs[run];
        // The engine takes this call for a reaction to a failed commit, unless the two are in branches of a join.
        let is_beside = |commit: &&String| {
            let has = |is_item| entry.calls.beside.contains(&((*commit).clone(), is_item));
            has(false) || is_item && has(true)
        };
        self.given_up.extend(entry.denied.iter().filter(|commit| *commit != name && !is_beside(commit)).cloned());
        let calls = &mut entry.calls;
        self.calls.may_be_saved.extend(calls.decided.keys().cloned());
        calls.open.insert(name.to_owned());
        calls.running.insert(name.to_owned(), is_item);
    }

    /// Notes that the work of a call has begun, so it runs beside those that are under way.
    pub(super) fn work_begins(&mut self, run: usize, name: &str) {
        let entry = &mut self.runs[run];
        let RunCalls { running, beside, .. } = &mut entry.calls;
        let is_item = running.get(name).copied().unwrap_or_default();
        let is_at_work = |other: &&String| entry.at_work.contains(*other) && !name.starts_with(*other);
        for other in running.keys().filter(is_at_work) {
            beside.extend([(other.clone(), is_item), (name.to_owned(), running[other])]);
        }
        entry.at_work.insert(name.to_owned());
    }

    pub(super) fn call_ends(&mut self, run: usize, name: &str, has_result: bool) {
        let entry = &mut self.runs[run];
        entry.at_work.remove(name);
        entry.calls.running.remove(name);
        if has_result {
            entry.calls.open.remove(name);
        }
    }

    /// Notes a call that may arrive at another service.
    pub(super) fn sends(&mut self, run: usize, name: &str) {
        let (own, earlier) = (&self.runs[run].calls, self.calls.sent.entry(name.to_owned()).or_default());
        let has_consent = self.calls.consents.as_ref().map_or(!self.refuses_reruns, |all| all.contains(&own.attempt));
        let is_allowed = has_consent || own.needs_no_consent || earlier.iter().all(|other| *other == run);
        earlier.push(run);
        let is_kept =
            own.decided.iter().all(|(name, value)| self.calls.saved.get(name).is_none_or(|saved| saved == value));
        self.calls.saved.extend(own.decided.clone());
        self.require(is_kept, DECISION_HOLDS);
        self.require(is_allowed || !self.is_resumable, "no unfinished step is repeated without consent");
    }

    pub(super) fn skips(&mut self, run: usize, name: &str) {
        self.calls.optional.insert(name.to_owned());
        self.runs[run].calls.skipped.insert(name.to_owned());
    }

    pub(super) fn decision_begins(&mut self, run: usize, name: &str) {
        let calls = &mut self.runs[run].calls;
        calls.open.insert(name.to_owned());
        self.calls.may_be_saved.extend((!calls.running.is_empty()).then(|| name.to_owned()));
    }

    /// Judges the value of a decision. `is_new` says whether this run has read it.
    pub(super) fn decides(&mut self, run: usize, name: &str, value: String, is_new: bool) {
        let (entry, all) = (&mut self.runs[run], &mut self.calls);
        // A run that was replaced may still read another value, as long as it does not act on it.
        let is_in_step = entry.calls.running.keys().any(|outer| name.starts_with(outer));
        let is_kept = is_new && !is_in_step || all.saved.get(name).is_none_or(|saved| *saved == value);
        let is_made_anew = is_new || all.may_be_saved.contains(name);
        entry.calls.open.remove(name);
        // The decision of a sale is named after its key. Its recovery depends on it once a step has begun.
        if !entry.calls.running.is_empty() || !all.sent.is_empty() && name.starts_with('k') {
            all.may_be_saved.insert(name.to_owned());
        }
        // The rest of a step around it may act on it.
        if is_in_step {
            all.saved.insert(name.to_owned(), value.clone());
        }
        entry.calls.decided.insert(name.to_owned(), value);
        self.require(is_kept, DECISION_HOLDS);
        self.require(is_made_anew, "a decision on which nothing depends is made anew");
    }

    /// Returns whether resumable work may have had an effect, as far as its runs can know.
    pub(crate) fn is_touched(&self) -> bool {
        self.has_effect || self.may_be_unknown || !self.calls.sent.is_empty()
    }

    /// Returns whether a sale is half done with its decision saved, so its recovery will finish it.
    pub(crate) fn is_recoverable(&self, decision: &str) -> bool {
        let is_saved = self.calls.may_be_saved.contains(decision);
        let is_half_done = !self.calls.sent.is_empty() || self.has_row("book");
        is_saved && is_half_done && !self.occurred.contains("a deployment renames a step")
    }

    /// Judges a final response by the steps that may have taken effect, and that no attempt has finished or skipped.
    pub(super) fn judge_open_steps(&mut self) {
        let finished = Vec::from_iter(self.finished.keys().chain(&self.calls.stored));
        let is_open = |step: &&String| !finished.contains(step) && !self.calls.optional.contains(*step);
        let sent = self.calls.sent.iter().filter(|(_, runs)| !runs.is_empty()).map(|(step, _)| step);
        let open = Vec::from_iter(sent.filter(is_open));
        let are_enclosed = open.iter().all(|step| finished.iter().any(|outer| step.starts_with(*outer)));
        let promise = "no response of resumable work is final over an unfinished step";
        self.require_unless(
            open.is_empty() || !self.is_resumable,
            promise,
            &[(Limit::FailureWithinStep, are_enclosed)],
        );
    }

    pub(super) fn check_free_key(&mut self, attempt: u32) {
        let is_kept_in_vain = std::mem::take(&mut self.calls.is_free) && self.troubles == 0 && attempt > 1;
        self.require(!is_kept_in_vain, "a run that has sent nothing leaves its key free");
    }

    /// Judges the answer to a request whose run of resumable work has met no trouble of the store.
    pub(super) fn judge_untroubled(&mut self, run: usize, answer: Answer, stores_errors: bool) {
        let (entry, is_touched) = (&self.runs[run], self.is_touched());
        let is_complete = entry.calls.open.is_subset(&entry.calls.skipped);
        let has_met = |step: &String| entry.met.contains(step) || entry.calls.skipped.contains(step);
        let is_done_item = |step: &String| step.ends_with(['a', 'b', 'c']) && self.finished.contains_key(step);
        let owed = Vec::from_iter(self.calls.sent.keys().chain(self.finished.keys()).filter(|step| !has_met(step)));
        let is_due = match entry.ending {
            Some(Ok(_)) => is_complete && owed.into_iter().all(is_done_item),
            Some(Err(Failure::Declined | Failure::DeclinedAndDone | Failure::Refused(402..))) => {
                stores_errors && (!is_touched || is_complete && owed.is_empty())
            }
            _ => false,
        };
        let is_sent = matches!(answer, Answer::ResponseOf(own) | Answer::RefusalOf(own) if own == run);
        let has_failed =
            matches!(entry.ending, Some(Err(failure)) if ![Failure::Error, Failure::Panic].contains(&failure));
        let is_kept = is_sent || !is_due || entry.is_in_doubt;
        self.calls.is_free =
            has_failed && !is_touched && run + 1 == self.runs.len() && answer != Answer::ResponseOf(run);
        self.require(is_kept, "a final response is sent unless something is in doubt");
    }
}
