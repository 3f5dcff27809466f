//! The abandoned records that the scan has found, and the gauges and warnings about them.
//!
//! The scan examines them repeatedly until they are finished, so it does not matter when a listing next reaches them.

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    process::Registration,
    queue::Ticket,
    walk::{List, Walk},
};
use crate::{
    key::{IdempotencyKey, Scope},
    observe::{self, Event, HalfDone, HalfDoneGauges},
    store::{Record, Summary, Token, search::Stuck},
};

/// How often the warning is repeated while no new records are found.
pub(super) const REMINDER: Duration = Duration::from_secs(60 * 60);

/// A record as a list names it.
pub(super) type Name = (Option<Scope>, IdempotencyKey);

pub(super) struct Findings {
    records: HashMap<Name, Finding>,
    /// The records that are examined next.
    queue: VecDeque<Name>,
    /// Whether a listing has been read to its end. Only then does the absence of findings mean that there are none.
    has_overview: bool,
    gauges: HalfDoneGauges,
    warned: Option<(Overdue, Instant)>,
}

pub(super) struct Finding {
    /// What a list has last shown of it, and when.
    pub(super) summary: Summary,
    pub(super) listed_at: Instant,
    /// That list, and the number of its pass.
    listed_by: (List, u64),
    /// A store may not know the age, so this is the highest value so far, as of `listed_at`.
    age: Duration,
    pub(super) found_at: Instant,
    pub(super) state: Examined,
    /// The latest recovery that this scan has queued.
    pub(super) recovery: Option<Ticket>,
    /// Exists while this scan has the record's recovery function.
    pub(super) duty: Option<Registration>,
    /// The mark that this scan has written, and the token that the record had.
    pub(super) marked: Option<(Token, Stuck)>,
    /// Why and when it was last logged as stuck.
    pub(super) logged: Option<(Stuck, Instant)>,
    /// Whether a recovery has failed, or could not start in time.
    pub(super) has_had_turn: bool,
}

/// A record's state when the recovery scan last examined it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Examined {
    /// The record has not been read yet, or is in flight.
    Open,
    /// It is completed, gone or without steps.
    Settled,
    /// It has no steps, and `Refuse` or `ask` blocks its retries.
    Blocked { is_stuck: bool },
    HalfDone {
        is_overdue: bool,
        /// Whether no recovery can finish it.
        is_stuck: bool,
        has_only_receipts: bool,
    },
    /// It may have steps. Only a list can tell whether it is still abandoned.
    Unreadable { is_overdue: bool },
}

/// The records that no retry and no recovery has finished in time.
#[derive(Debug, Clone, Copy, Default)]
struct Overdue {
    records: u64,
    /// Whether any of these records has a step that is not a commit.
    has_calls: bool,
}

impl Findings {
    pub(super) fn new() -> Self {
        let (records, queue) = Default::default();
        Self { records, queue, has_overview: false, gauges: HalfDoneGauges::new(), warned: None }
    }

    /// Adds a record that a walk has just read. A new one is examined next.
    pub(super) fn add(&mut self, summary: Summary, walk: &Walk) {
        let now = Instant::now();
        let listed_by = (walk.list, walk.pass);
        let age = summary.known_age().unwrap_or_default();
        match self.records.entry((summary.scope.clone(), summary.key.clone())) {
            Entry::Occupied(entry) => {
                let known = entry.into_mut();
                known.age = if summary.age.is_some() { age } else { age.max(known.age()) };
                known.summary = summary;
                known.listed_at = now;
                known.listed_by = listed_by;
            }
            Entry::Vacant(entry) => {
                self.queue.push_back(entry.key().clone());
                entry.insert(Finding {
                    summary,
                    listed_at: now,
                    listed_by,
                    age,
                    found_at: now,
                    state: Examined::Open,
                    recovery: None,
                    duty: None,
                    marked: None,
                    logged: None,
                    has_had_turn: false,
                });
            }
        }
    }

    /// Forgets the unreadable records that are no longer in the list of this walk.
    pub(super) fn end_pass(&mut self, walk: &Walk) {
        let is_gone = |(list, pass)| list == walk.list && pass < walk.pass;
        self.records.retain(|_, it| !(matches!(it.state, Examined::Unreadable { .. }) && is_gone(it.listed_by)));
        self.has_overview = true;
    }

    /// Lets each unfinished record be examined again, the oldest first.
    pub(super) fn queue_all(&mut self) {
        self.records.retain(|_, finding| finding.state != Examined::Settled);
        let mut records = Vec::from_iter(&self.records);
        records
            .sort_by_key(|((scope, key), finding)| (finding.found_at, key.as_str(), scope.as_ref().map(Scope::as_str)));
        self.queue = records.into_iter().map(|(name, _)| name.clone()).collect();
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    pub(super) fn are_settled(&self) -> bool {
        self.records.values().all(|finding| finding.state == Examined::Settled)
    }

    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Takes a record out of the queue.
    pub(super) fn next(&mut self) -> Option<&mut Finding> {
        let name = std::iter::from_fn(|| self.queue.pop_front()).find(|name| self.records.contains_key(name))?;
        self.records.get_mut(&name)
    }

    /// Sets the gauges, and warns if that is due.
    pub(super) fn report(&mut self) {
        let mut found = HalfDone::default();
        let mut overdue = Overdue::default();
        for finding in self.records.values() {
            let (is_overdue, is_stuck, has_calls) = match finding.state {
                Examined::Open | Examined::Settled => continue,
                Examined::Blocked { is_stuck } => {
                    found.stuck += u64::from(is_stuck);
                    continue;
                }
                Examined::HalfDone { is_overdue, is_stuck, has_only_receipts } => {
                    (is_overdue, is_stuck, !has_only_receipts)
                }
                Examined::Unreadable { is_overdue } => (is_overdue, is_overdue, true),
            };
            found.records += 1;
            found.stuck += u64::from(is_stuck);
            found.oldest = found.oldest.max(finding.age());
            overdue.records += u64::from(is_overdue);
            overdue.has_calls |= is_overdue && has_calls;
        }
        self.has_overview |= found.records + found.stuck > 0;
        if self.has_overview {
            self.gauges.set(found);
        }
        let is_news = |(earlier, at): (Overdue, Instant)| {
            overdue.records > earlier.records || overdue.has_calls && !earlier.has_calls || at.elapsed() >= REMINDER
        };
        if overdue.records == 0 {
            // Do not reset the warning while a record is in flight, because its run may be about to fail again.
            self.warned.take_if(|_| self.records.values().all(|finding| finding.state != Examined::Open));
        } else if self.warned.is_none_or(is_news) {
            self.warned = Some((overdue, Instant::now()));
            let found = HalfDone { records: overdue.records, ..found };
            observe::emit(&if overdue.has_calls { Event::StepsOverdue(found) } else { Event::CommitsOverdue(found) });
        }
    }
}

impl Finding {
    /// Returns the mark that the record has, as far as this scan knows. Each claim removes it.
    pub(super) fn mark(&self, record: &Record) -> Option<Stuck> {
        let written = self.marked.filter(|(token, _)| *token == record.token).map(|(_, reason)| reason);
        written.max(self.summary.stuck.filter(|_| self.summary.attempt == record.attempt))
    }

    /// Returns the minimum age of the record.
    pub(super) fn age(&self) -> Duration {
        self.age.saturating_add(self.listed_at.elapsed())
    }
}
