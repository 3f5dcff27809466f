//! Pages through one of the store's listings repeatedly, and sleeps between pages.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    observe::Throttle,
    random::random_uuid,
    store::{
        Cursor, Filter, Inspect, StoreError, Summary,
        lifetime::MARKED,
        scan::{Marks, Part},
    },
    timeout::with_timeout,
};

/// The number of records that one call of the store reads, and the time limit for that.
pub(super) const PAGE: usize = 1000;
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// After a page, the scan sleeps this many times as long as the page took, up to a limit.
const REST: u32 = 50;
const LONGEST_REST: Duration = Duration::from_secs(5);

/// If the marked listing finds nearly everything, the other listings sleep this long after each page.
const SLOW_REST: Duration = Duration::from_secs(60);

/// Their sleep is at most this time divided by the number of pages so far. A million records then take half a day, and
/// ten million take a day.
const SLOW_PASS: Duration = Duration::from_secs(6 * 60 * 60);

/// How old the records of [`List::Earlier`] may be. Another instance that has backed off may not have read those of its
/// last hour when it is stopped.
const EARLIER: Duration = Duration::from_secs(2 * 60 * 60);

/// How old the records of the first pass over the new ones may be. That covers the crash before a restart.
const FIRST_NEW: Duration = Duration::from_secs(10 * 60);

/// How far the passes over the new records overlap, because a claim and a listing take time.
const OVERLAP: Duration = Duration::from_secs(5);

/// A page is skipped after this many failures.
const TRIES: u32 = 3;

/// Which records a walk reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum List {
    /// The records that a SQL store has marked. These include all partially completed records, except those written by
    /// another version or configuration.
    Marked,
    /// The records of a SQL store that are kept longer than responses, which is how version 0.1.3 keeps partially
    /// completed work.
    KeptLonger,
    /// The records that were claimed under this retention since the previous pass, as soon as their first lease has
    /// ended. PostgreSQL has not marked a plain run that crashed before a renewal, but its `purge_at` shows its age.
    New {
        retention: Duration,
    },
    /// The records that are too old for the first pass of `New`. They are read once, and in a walk of their own,
    /// because hours of traffic would otherwise delay the report of a recent crash.
    Earlier {
        retention: Duration,
    },
    All,
}

/// The options of the engines that a walk depends on.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    /// The time between the starts of two passes.
    pub(super) pause: Duration,
    /// The longest retention.
    pub(super) retention: Duration,
    /// The longest lease.
    pub(super) lease: Duration,
}

/// The position in a list.
#[derive(Debug)]
pub(super) struct Walk {
    pub(super) list: List,
    /// When the next page is read.
    pub(super) due: Instant,
    /// Counts the passes over the list.
    pub(super) pass: u64,
    /// Whether the store has the lists of a SQL store.
    has_marks: bool,
    next: Next,
    /// Whether this pass has skipped records.
    has_skipped: bool,
    created: Instant,
    /// When this pass began.
    begun: Instant,
    /// When the last complete pass began.
    covered: Option<Instant>,
    pages: u32,
    failures: u32,
}

#[derive(Debug)]
enum Next {
    First,
    Anywhere,
    After(Cursor),
}

/// The abandoned records of a page.
pub(super) struct Read {
    pub(super) records: Vec<Summary>,
    /// Whether it ends a pass over the whole list.
    pub(super) ends_pass: bool,
    pub(super) marks: Marks,
}

impl Walk {
    pub(super) fn new(list: List) -> Self {
        let now = Instant::now();
        let has_marks = list != List::All;
        let next = Next::First;
        Self {
            list,
            due: now,
            pass: 0,
            has_marks,
            next,
            has_skipped: false,
            created: now,
            begun: now,
            covered: None,
            pages: 0,
            failures: 0,
        }
    }

    /// Returns whether the list needs no further pass.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.list, List::Earlier { .. }) && self.covered.is_some()
    }

    /// Ends the pause between two passes.
    pub(super) fn hurry(&mut self) {
        if let Next::First = self.next {
            self.due = Instant::now();
        }
    }

    /// Returns whether this is the list in which crashed work appears first, and its pass began at `time` or later.
    pub(super) fn covers_crashes_until(&self, time: Instant) -> bool {
        (self.list == List::Marked || !self.has_marks) && self.begun >= time
    }

    /// Reads the next page.
    pub(super) async fn read(
        &mut self,
        (store, warnings): (&dyn Inspect, &Throttle),
        times: Times,
    ) -> Result<Read, StoreError> {
        let pause = times.pause;
        let start = Instant::now();
        if let Next::First = self.next {
            self.pass += 1;
            self.begun = start;
            self.pages = 0;
            self.has_skipped = false;
        }
        let after = if let Next::After(cursor) = &self.next { Some(cursor) } else { None };
        let mut filter = Filter::new().abandoned().part(self.part(times));
        filter.for_recovery = true;
        let listed = with_timeout(warnings, || PAGE_TIMEOUT, "list", store.list(&filter, after, PAGE)).await;
        let page = listed.inspect_err(|_| self.fail(pause))?;
        self.pages = self.pages.saturating_add(1);
        self.failures = 0;
        self.has_marks |= page.marks != Marks::None;
        self.due = rest_after(start);
        let ends_pass = page.next.is_none() && !self.has_skipped;
        match page.next {
            // Jump to a random position. Instances may exit before a pass ends, so if each started at the beginning,
            // none would ever reach the end.
            Some(_) if self.list == List::All && (self.pass, self.pages) == (1, 1) => self.skip(),
            Some(cursor) => {
                self.next = Next::After(cursor);
                if self.has_marks && matches!(self.list, List::All | List::KeptLonger) {
                    self.due = self.due.max(start + SLOW_REST.min(SLOW_PASS / self.pages));
                }
            }
            None => {
                self.next = Next::First;
                if ends_pass {
                    self.due = self.due.max(self.begun + pause);
                    self.covered = Some(self.begun);
                }
            }
        }
        Ok(Read { records: page.records, ends_pass, marks: page.marks })
    }

    fn part(&self, Times { retention, lease, .. }: Times) -> Part {
        match (self.list, &self.next) {
            (List::Marked, _) => Part::PurgedIn(MARKED),
            (List::KeptLonger, _) => Part::PurgedIn(retention..Duration::MAX),
            (List::New { retention }, _) => {
                let youngest = self.begun.elapsed() + lease;
                let oldest =
                    lease + self.covered.map_or(self.created.elapsed() + FIRST_NEW, |at| at.elapsed() + OVERLAP);
                Part::PurgedIn(retention.saturating_sub(oldest)..retention.saturating_sub(youngest))
            }
            (List::Earlier { retention }, _) => {
                let youngest = self.created.elapsed() + lease + FIRST_NEW - OVERLAP;
                Part::PurgedIn(retention.saturating_sub(youngest + EARLIER)..retention.saturating_sub(youngest))
            }
            (List::All, Next::Anywhere) => {
                // The other bits of a UUID are not all random.
                let (high, low) = random_uuid().as_u64_pair();
                Part::FromAnywhere { random: high ^ low.rotate_left(32), retention }
            }
            (List::All, _) => Part::All,
        }
    }

    fn fail(&mut self, pause: Duration) {
        self.due = Instant::now() + pause;
        self.failures += 1;
        if self.failures >= TRIES {
            self.failures = 0;
            // A server may accept only the positions that it has returned, so a failed jump leads to the beginning.
            let may_jump = self.list == List::All && !matches!(self.next, Next::Anywhere);
            if may_jump { self.skip() } else { self.next = Next::First }
        }
    }

    fn skip(&mut self) {
        self.next = Next::Anywhere;
        self.has_skipped = true;
    }
}

/// Returns when the scan continues after work that started at `start`.
pub(super) fn rest_after(start: Instant) -> Instant {
    Instant::now() + (start.elapsed() * REST).min(LONGEST_REST)
}
