//! Lists the records of a SQL store page by page. A record is the row that the store keeps for one idempotency key.
//!
//! Each store implements `Inspect::list` by calling [`list`], and provides two statements through [`Listing`]. There
//! are two kinds of listing, and the filter's [`Part`] chooses between them:
//!
//! * **By key.** An operator pages through the records in the order of their scope (the tenant or user) and key. The
//!   listing can also begin at a given key, or at a random record.
//! * **By `purge_at`.** This indexed column is the time from which the removal of expired records considers a record.
//!
//! The second kind serves the *recovery scan*, a background task that looks for requests which were interrupted, for
//! example by a crash. Those are a few among millions of completed ones. To make them easy to find, a store *marks* the
//! record of unfinished work with a `purge_at` that is decades away, in the range [`MARKED`]. Listing that range reads
//! only the marked records.

use std::{ops::Range, time::Duration};

use http::StatusCode;

use super::rows::{self, COMPLETED, Columns, Position, STARTED, abs_duration, micros};
use crate::{
    key::IdempotencyKey,
    store::{
        Cursor, Filter, Page, Phase, StoreError, Summary,
        lifetime::MARKED,
        scan::{Marks, Part},
    },
};

/// The maximum number of rows that one statement reads.
const MAX_ROWS: usize = 5000;

/// A random position is chosen among this many neighbouring records, because many records may share a `purge_at`.
const NEIGHBOURS: usize = 1000;

/// The positions of the columns that the statements of a [`Listing`] select. The statements of all three databases have
/// to change together with this list. Durations are in microseconds, and null means forever.
mod column {
    pub(super) const SCOPE: usize = 0;
    pub(super) const KEY: usize = 1;
    pub(super) const ATTEMPT: usize = 2;
    pub(super) const STATUS: usize = 3;
    pub(super) const RESPONSE_STATUS: usize = 4;
    /// The length in bytes of the response. A record that has none yet keeps its handler's saved progress there.
    pub(super) const BODY_LENGTH: usize = 5;
    pub(super) const AGE: usize = 6;
    /// The time until the running request's lock on the record, its *lease*, expires. It is negative afterwards.
    pub(super) const LEASE_LEFT: usize = 7;
    pub(super) const EXPIRES_IN: usize = 8;
    pub(super) const TOKEN: usize = 9;
    /// In microseconds since 1970. Only a listing by `purge_at` has this column.
    pub(super) const PURGE_AT: usize = 10;
}

/// The two statements with which a store lists its records. Both select the columns in [`mod@column`].
pub(crate) trait Listing {
    type Row: Columns + Send;

    /// Whether a record gets its mark when it is created, or usually only with the first renewal of its lease.
    const MARKS: Marks = Marks::AtClaim;

    /// Reads the records after a position, ordered by scope and key.
    fn by_key(
        &self,
        filter: &Filter,
        position: Position,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Self::Row>, StoreError>> + Send;

    /// Reads the records of a window, ordered by `purge_at`.
    fn by_purge_at(
        &self,
        window: Window,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Self::Row>, StoreError>> + Send;
}

/// An inclusive range of `purge_at`, and how far a listing has advanced in that range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// The start of the range, in microseconds from now.
    pub(crate) start: i64,
    /// The end of the range, in microseconds from now, or `None` if there is no end.
    pub(crate) end: Option<i64>,
    /// The `purge_at` at which the page begins, in microseconds since 1970.
    pub(crate) reached: i64,
}

impl Window {
    /// Returns the window for the first page of a range. The window starts no later than the range of marked records.
    fn new(range: &Range<Duration>) -> Self {
        let start = range.start.min(MARKED.start);
        Self { start: micros(start).unwrap_or_default(), end: micros(range.end), reached: 0 }
    }
}

/// Implements [`Inspect::list`](crate::store::Inspect::list).
pub(crate) async fn list<S: Listing>(
    store: &S,
    filter: &Filter,
    after: Option<&Cursor>,
    limit: usize,
) -> Result<Page, StoreError> {
    let limit = limit.clamp(1, MAX_ROWS);
    if let Part::PurgedIn(range) = &filter.part {
        return list_by_purge_at(store, filter, range, after, limit).await;
    }

    let cursor = match after {
        Some(cursor) => Some(cursor.clone()),
        None => first_cursor(store, filter).await?,
    };
    let position = Position::after(filter, cursor.as_ref())?;
    let rows = store.by_key(filter, position, limit as i64).await?;

    let mut page = page_of(&rows, filter, limit)?;
    page.marks = S::MARKS;
    Ok(page)
}

/// Lists the records whose `purge_at` is within `range` from now. The cursor of such a listing is a `purge_at`.
async fn list_by_purge_at(
    store: &impl Listing,
    filter: &Filter,
    range: &Range<Duration>,
    after: Option<&Cursor>,
    limit: usize,
) -> Result<Page, StoreError> {
    let mut window = Window::new(range);
    if let Some(cursor) = after {
        let purge_at = cursor.as_str().parse();
        window.reached = purge_at.map_err(|_| StoreError::rejected("the cursor belongs to another list"))?;
    }

    let rows = store.by_purge_at(window, limit as i64).await?;
    let mut page = page_of(&rows, filter, limit)?;

    // `page_of` has set a cursor by key, which is replaced here by a `purge_at`.
    //
    // Records with an equal `purge_at` have no order. So if this page holds 5, 6, 7, the next one begins at 7 again,
    // because more records may have that value. But if the page began at 7 and holds 7, 7, 7, it would repeat forever.
    // The next page then begins at 8, and only a listing by key finds the remaining records with 7.
    if page.next.is_some()
        && let Some(last_row) = rows.last()
    {
        let next_start = last_row.number(column::PURGE_AT)?.map(|purge_at| purge_at.max(window.reached + 1));
        page.next = next_start.map(|start| Cursor::new(start.to_string()));
    }
    Ok(page)
}

/// Returns where the first page of a listing in key order begins, or `None` if it begins with the first record.
async fn first_cursor(store: &impl Listing, filter: &Filter) -> Result<Option<Cursor>, StoreError> {
    match &filter.part {
        Part::FromAnywhere { random, retention } => random_cursor(store, *random, *retention).await,
        Part::Key(key) => Ok(filter.wanted_scope().map(|scope| cursor_before(scope.as_str(), key.as_str()))),
        Part::All | Part::PurgedIn(_) => Ok(None),
    }
}

/// Returns the cursor after a random record, or `None` if no record was found.
///
/// Nothing is known about how keys are distributed, but records expire spread over the `retention`, the time for which
/// they are kept. So this picks a random time within the retention, and then one of the records whose `purge_at`
/// follows that time.
async fn random_cursor(store: &impl Listing, random: u64, retention: Duration) -> Result<Option<Cursor>, StoreError> {
    // Each half of the random number serves one choice.
    let random_for_time = (random >> 32) as u32;
    let random_for_row = random as u32;

    let fraction = f64::from(random_for_time) / f64::from(u32::MAX);
    let start = retention.min(MARKED.start).mul_f64(fraction);
    let rows = store.by_purge_at(Window::new(&(start..Duration::MAX)), NEIGHBOURS as i64).await?;
    if rows.is_empty() {
        return Ok(None);
    }

    let row = &rows[random_for_row as usize % rows.len()];
    cursor_after(row).map(Some)
}

/// Returns the cursor of a page that begins with the record of this scope and key.
///
/// A cursor names the key before its page, so this invents one. For the key `abc`, that is `abb` followed by DEL. Keys
/// are printable ASCII and are ordered by their bytes, so no real key lies between the two.
fn cursor_before(scope: &str, key: &str) -> Cursor {
    const DEL: char = '\x7f';

    let mut earlier_key = key.to_owned();
    let last_byte = earlier_key.pop().map_or(b' ', |last| last as u8);
    earlier_key.push(char::from(last_byte - 1));
    earlier_key.push(DEL);

    Position::cursor(&rows::stored_scope(scope), &earlier_key)
}

/// Returns the cursor of the page that follows this row in key order.
fn cursor_after(row: &impl Columns) -> Result<Cursor, StoreError> {
    Ok(Position::cursor(&row.text(column::SCOPE)?, &row.text(column::KEY)?))
}

/// Builds a page from the rows of a statement that had this `limit`.
fn page_of(rows: &[impl Columns], filter: &Filter, limit: usize) -> Result<Page, StoreError> {
    let mut page = Page::default();
    for row in rows {
        // The recovery scan has no use for completed records. Nearly all rows are such, so they are not even decoded.
        let is_skipped = filter.for_recovery && row.text(column::STATUS).is_ok_and(|status| status == COMPLETED);
        if !is_skipped {
            page.add(filter, summary(row))?;
        }
    }

    let may_have_more = rows.len() >= limit;
    if may_have_more && let Some(last_row) = rows.last() {
        page.next = Some(cursor_after(last_row)?);
    }
    Ok(page)
}

/// Reads the summary of a record, or returns `None` if the record has expired.
fn summary(row: &impl Columns) -> Result<Option<Summary>, StoreError> {
    let expires_in = match row.number(column::EXPIRES_IN)? {
        None => Duration::MAX,
        Some(micros) if micros > 0 => abs_duration(micros),
        Some(_) => return Ok(None),
    };

    let phase = phase(row)?;
    let key = IdempotencyKey::from_stored(&row.text(column::KEY)?).map_err(StoreError::damaged)?;
    let scope = rows::scope_of(&row.text(column::SCOPE)?);
    let attempt = rows::attempt(row.number(column::ATTEMPT)?)?;

    let mut summary = Summary::new(scope, key, attempt, phase, expires_in);
    summary.steps_len = row.number(column::BODY_LENGTH)?.map(i64::unsigned_abs);
    summary.token = rows::token(row, column::TOKEN).ok();

    // The age is negative if the server's clock was set back.
    let age = row.number(column::AGE)?.unwrap_or(0).max(0);
    Ok(Some(summary.with_age(abs_duration(age))))
}

/// Reads whether a record is *completed* (it has its response), *in flight* (its lease is running), or *abandoned* (its
/// lease has expired without a response).
fn phase(row: &impl Columns) -> Result<Phase, StoreError> {
    let status = row.text(column::STATUS)?;
    let lease_left = row.number(column::LEASE_LEFT)?;

    match status.as_str() {
        COMPLETED => Ok(Phase::Completed {
            status: response_status(row)?,
            bytes: row.number(column::BODY_LENGTH)?.map(i64::unsigned_abs),
        }),
        STARTED => Ok(match lease_left {
            None => Phase::InFlight { lease_left: Duration::MAX },
            Some(micros) if micros > 0 => Phase::InFlight { lease_left: abs_duration(micros) },
            Some(micros) => Phase::Abandoned { since: abs_duration(micros) },
        }),
        _ => Err(rows::unknown_status(&status)),
    }
}

fn response_status(row: &impl Columns) -> Result<StatusCode, StoreError> {
    let number = row.number(column::RESPONSE_STATUS)?.and_then(|number| u16::try_from(number).ok());
    let status = number.and_then(|number| StatusCode::from_u16(number).ok());
    status.ok_or_else(|| StoreError::damaged("response_status is not an HTTP status"))
}
