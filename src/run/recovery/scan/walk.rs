//! Pages through the store again and again, to find the records of crashed requests.
//!
//! A background scan has to find a few such *abandoned* records among millions of completed ones. Listing all records
//! works on every store, but takes hours in a large table. So SQL stores offer shortcuts, and the scan has one [`Walk`]
//! for each query, or [`Listing`]. One trip from a listing's first page to its last is a [`Pass`].
//!
//! The shortcuts all use the index on `purge_at`, the time at which a row may be deleted:
//!
//! * The store *marks* a record that may be half finished, by setting its `purge_at` decades ahead ([`MARKED`]).
//! * PostgreSQL usually leaves a new record unmarked, with a `purge_at` of its creation plus its *retention*. So a
//!   range of `purge_at` selects the records of a certain age.
//!
//! A request creates its record with a *claim*, and owns it for the time of a *lease*, which it renews while it runs.
//! So a record counts as abandoned only when that lease has ended, some time after the crash.
//!
//! Each walk decides when its next page is due, so that the scan leaves the store to the application most of the time.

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

/// The number of records that one call of the store reads.
pub(super) const PAGE_SIZE: usize = 1000;

const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// After this many failures of the same page, a walk continues elsewhere.
const MAX_TRIES: u32 = 3;

/// After it has called the store, the scan sleeps this many times as long as that took, up to [`MAX_SLEEP`].
const SLEEP_FACTOR: u32 = 50;
const MAX_SLEEP: Duration = Duration::from_secs(5);

/// The time between two pages of a [fallback listing](Walk::is_fallback).
const FALLBACK_PAGE_INTERVAL: Duration = Duration::from_secs(60);

/// Speeds a fallback listing up in a large table: the time between two pages is at most this time divided by the number
/// of pages so far. That is less than [`FALLBACK_PAGE_INTERVAL`] after page 360. A million records then take half a
/// day, and ten million take a day.
const FALLBACK_TIME_SCALE: Duration = Duration::from_secs(6 * 60 * 60);

/// How far the first pass over [`Listing::New`] looks back. That covers the crash before a restart.
const FIRST_LOOKBACK: Duration = Duration::from_secs(10 * 60);

/// How much further [`Listing::Earlier`] looks back. An idle instance scans only once an hour, and may have been
/// stopped before it read the records of its last hour.
const EARLIER_LOOKBACK: Duration = Duration::from_secs(2 * 60 * 60);

/// How far the passes over new records overlap, because a claim and a listing take time.
const OVERLAP: Duration = Duration::from_secs(5);

/// Which records a walk reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    /// All records. This is the only listing of a store without marks.
    All,
    /// The records that a SQL store has marked. These include all half-finished requests, except those written by
    /// another version or configuration.
    Marked,
    /// The records of a SQL store whose `purge_at` is more than one retention away. Version 0.1.3 of this crate had no
    /// marks, and kept half-finished requests in this way.
    KeptLonger,
    /// The unmarked records with this retention whose first lease has ended since the previous pass.
    ///
    /// PostgreSQL usually marks a record only when its lease is first renewed. Only this listing soon finds a request
    /// that crashed before that.
    New { retention: Duration },
    /// The unmarked records with this retention that are too old for the first pass over `New`.
    ///
    /// They get one pass in a walk of their own, because hours of traffic would otherwise delay the report of a recent
    /// crash.
    Earlier { retention: Duration },
}

/// Identifies one pass over a listing, from its first page to its last.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pass {
    pub(super) listing: Listing,
    /// The number of the pass within its walk, from 1.
    pub(super) number: u64,
}

/// The options that a walk depends on, combined over all layers (*engines*) that share the scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// The shortest time between the starts of two passes.
    pub(super) interval: Duration,
    /// The longest retention of any engine.
    pub(super) retention: Duration,
    /// The longest lease of any engine.
    pub(super) lease: Duration,
}

/// The scan's progress through one listing.
#[derive(Debug)]
pub(super) struct Walk {
    listing: Listing,
    /// When the next page should be read.
    pub(super) due_at: Instant,
    position: Position,
    /// How often in a row the page at `position` has failed.
    failures: u32,
    /// Whether the store is known to mark records.
    store_has_marks: bool,
    created_at: Instant,

    pass_number: u64,
    pass_started_at: Instant,
    pages_in_pass: u32,
    /// Whether the current pass has jumped over records, and so cannot be complete.
    has_skipped: bool,
    last_complete_pass_started_at: Option<Instant>,
}

/// Where the next page of a walk begins.
#[derive(Debug)]
enum Position {
    /// At the first record, which starts a new pass.
    Start,
    /// At a random record.
    Random,
    After(Cursor),
}

/// What a walk has learned from one page.
pub(super) struct WalkedPage {
    /// The page's abandoned records.
    pub(super) records: Vec<Summary>,
    /// Whether this is the last page of a pass that has skipped nothing.
    pub(super) completes_pass: bool,
    pub(super) marks: Marks,
}

impl Listing {
    /// Returns whether later passes leave out a record although it is still abandoned.
    pub(super) fn shows_records_once(self) -> bool {
        matches!(self, Self::New { .. } | Self::Earlier { .. })
    }
}

impl Walk {
    /// Creates a walk whose first page is due now.
    pub(super) fn new(listing: Listing) -> Self {
        let now = Instant::now();
        Self {
            listing,
            due_at: now,
            position: Position::Start,
            failures: 0,
            // The scan reads the other listings only from a store that has marks.
            store_has_marks: listing != Listing::All,
            created_at: now,
            pass_number: 0,
            pass_started_at: now,
            pages_in_pass: 0,
            has_skipped: false,
            last_complete_pass_started_at: None,
        }
    }

    pub(super) fn listing(&self) -> Listing {
        self.listing
    }

    pub(super) fn current_pass(&self) -> Pass {
        Pass { listing: self.listing, number: self.pass_number }
    }

    /// Returns whether the listing needs no further pass.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.listing, Listing::Earlier { .. }) && self.last_complete_pass_started_at.is_some()
    }

    /// Returns whether the current pass shows the work of all crashed runs whose lease had ended by `time`.
    pub(super) fn covers_crashes_until(&self, time: Instant) -> bool {
        // Crashed work appears first among the marked records, if the store has marks.
        let is_main_listing = self.listing == Listing::Marked || !self.store_has_marks;
        is_main_listing && self.pass_started_at >= time
    }

    /// Makes the next pass due now, unless a pass is under way.
    pub(super) fn hasten_next_pass(&mut self) {
        if matches!(self.position, Position::Start) {
            self.due_at = Instant::now();
        }
    }

    /// Reads the next page, and schedules the one after it. A failure is logged to `warnings`.
    pub(super) async fn read_page(
        &mut self,
        store: &dyn Inspect,
        warnings: &Throttle,
        timing: Timing,
    ) -> Result<WalkedPage, StoreError> {
        let started_at = Instant::now();
        if matches!(self.position, Position::Start) {
            self.start_pass(started_at);
        }

        let mut filter = Filter::new().abandoned().part(self.part_to_list(timing));
        filter.for_recovery = true;
        let after = match &self.position {
            Position::After(cursor) => Some(cursor),
            Position::Start | Position::Random => None,
        };
        let result = with_timeout(warnings, || PAGE_TIMEOUT, "list", store.list(&filter, after, PAGE_SIZE)).await;
        let page = match result {
            Ok(page) => page,
            Err(error) => {
                self.handle_failure(timing.interval);
                return Err(error);
            }
        };

        self.pages_in_pass = self.pages_in_pass.saturating_add(1);
        self.failures = 0;
        self.store_has_marks |= page.marks != Marks::None;
        self.due_at = end_of_sleep_after(started_at);

        let completes_pass = page.next.is_none() && !self.has_skipped;
        match page.next {
            Some(cursor) => self.continue_pass(cursor, started_at),
            None => self.end_pass(timing.interval),
        }
        Ok(WalkedPage { records: page.records, completes_pass, marks: page.marks })
    }

    fn start_pass(&mut self, now: Instant) {
        self.pass_number += 1;
        self.pass_started_at = now;
        self.pages_in_pass = 0;
        self.has_skipped = false;
    }

    /// Returns the part of the store's records from which the next page comes.
    fn part_to_list(&self, timing: Timing) -> Part {
        match self.listing {
            Listing::All => match self.position {
                Position::Random => Part::FromAnywhere { random: random_u64(), retention: timing.retention },
                Position::Start | Position::After(_) => Part::All,
            },
            Listing::Marked => Part::PurgedIn(MARKED),
            Listing::KeptLonger => Part::PurgedIn(timing.retention..Duration::MAX),
            // These ages count back from now, but should select the same records on every page. So each bound is the
            // time elapsed since a fixed instant, plus a constant.
            //
            // ```text
            // older <-- previous pass - lease - OVERLAP ... this pass - lease --> newer
            //           [           the claims that this pass lists           ]
            // ```
            Listing::New { retention } => {
                // A record that is younger than a lease cannot be abandoned yet, so a later pass reads it.
                let min_age = self.pass_started_at.elapsed() + timing.lease;
                let lookback = match self.last_complete_pass_started_at {
                    Some(started_at) => started_at.elapsed() + OVERLAP,
                    None => self.created_at.elapsed() + FIRST_LOOKBACK,
                };
                unmarked_records(min_age, timing.lease + lookback, retention)
            }
            // This range ends where the first pass over `New` begins, with a small overlap.
            Listing::Earlier { retention } => {
                let min_age = self.created_at.elapsed() + timing.lease + FIRST_LOOKBACK - OVERLAP;
                unmarked_records(min_age, min_age + EARLIER_LOOKBACK, retention)
            }
        }
    }

    /// Moves on after a page that is not the last one.
    fn continue_pass(&mut self, cursor: Cursor, page_started_at: Instant) {
        // Instances may be restarted before a pass ends. If each read from the beginning, none would ever reach the
        // end. So if the store has more than one page, the first pass continues at a random record.
        let is_very_first_page = self.pass_number == 1 && self.pages_in_pass == 1;
        if self.listing == Listing::All && is_very_first_page {
            self.jump_to_random_position();
            return;
        }

        self.position = Position::After(cursor);
        if self.is_fallback() {
            let page_interval = FALLBACK_PAGE_INTERVAL.min(FALLBACK_TIME_SCALE / self.pages_in_pass);
            self.due_at = self.due_at.max(page_started_at + page_interval);
        }
    }

    /// Returns whether this listing may be read slowly, because [`Listing::Marked`] finds nearly everything.
    fn is_fallback(&self) -> bool {
        self.store_has_marks && matches!(self.listing, Listing::All | Listing::KeptLonger)
    }

    /// Returns to the start after the last page. Only after a complete pass does the next one wait for `interval`.
    fn end_pass(&mut self, interval: Duration) {
        self.position = Position::Start;
        if !self.has_skipped {
            self.due_at = self.due_at.max(self.pass_started_at + interval);
            self.last_complete_pass_started_at = Some(self.pass_started_at);
        }
    }

    /// Schedules another try of a failed page, or leaves that page if it keeps failing.
    fn handle_failure(&mut self, interval: Duration) {
        self.due_at = Instant::now() + interval;
        self.failures += 1;
        if self.failures < MAX_TRIES {
            return;
        }
        self.failures = 0;

        // A server may accept only the cursors that it has returned, so a failed jump leads back to the start.
        let has_jump_failed = matches!(self.position, Position::Random);
        if self.listing == Listing::All && !has_jump_failed {
            self.jump_to_random_position();
        } else {
            self.position = Position::Start;
        }
    }

    fn jump_to_random_position(&mut self) {
        self.position = Position::Random;
        self.has_skipped = true;
    }
}

/// Returns when the scan continues after store calls that began at `started_at`. A slower store gets a longer break.
pub(super) fn end_of_sleep_after(started_at: Instant) -> Instant {
    Instant::now() + (started_at.elapsed() * SLEEP_FACTOR).min(MAX_SLEEP)
}

/// Selects the unmarked records that were claimed under this retention, and whose age is within these bounds.
///
/// The `purge_at` of an unmarked record lies one retention after its claim, and so shows the record's age.
fn unmarked_records(min_age: Duration, max_age: Duration, retention: Duration) -> Part {
    Part::PurgedIn(retention.saturating_sub(max_age)..retention.saturating_sub(min_age))
}

fn random_u64() -> u64 {
    // Each half of a UUID has a few fixed bits, so the halves are combined such that those bits do not meet.
    let (high, low) = random_uuid().as_u64_pair();
    high ^ low.rotate_left(32)
}
