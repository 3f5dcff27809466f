//! Lists a SQL store's records, either in key order or by the `purge_at` index.

use std::{ops::Range, time::Duration};

use super::rows::{self, Columns, MAX_ROWS, Position, micros};
use crate::store::{
    Cursor, Filter, Page, StoreError,
    lifetime::MARKED,
    scan::{Marks, Part},
};

/// The column that follows those of [`rows::page`] in a list by `purge_at`.
const PURGE_AT: usize = 10;

/// A random position is chosen among this many neighbouring records, because many records may share a `purge_at`.
const NEIGHBOURS: usize = 1000;

/// The two statements with which a store lists its records.
pub(crate) trait Listing {
    type Row: Columns + Send;

    const MARKS: Marks = Marks::AtClaim;

    /// Reads the records after a position.
    fn by_key(
        &self,
        filter: &Filter,
        place: Position,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Self::Row>, StoreError>> + Send;

    /// Reads the records of a window, ordered by `purge_at`. Adds `purge_at` as a column, in microseconds since 1970.
    fn by_purge_at(
        &self,
        window: Window,
        limit: i64,
    ) -> impl Future<Output = Result<Vec<Self::Row>, StoreError>> + Send;
}

/// An inclusive range of `purge_at`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    /// In microseconds from now.
    pub(crate) start: i64,
    /// In microseconds from now, or `None` if there is no end.
    pub(crate) end: Option<i64>,
    /// Where the page begins, in microseconds since 1970.
    pub(crate) reached: i64,
}

impl Window {
    fn new(range: &Range<Duration>, reached: i64) -> Self {
        let start = micros(range.start.min(MARKED.start)).unwrap_or_default();
        Self { start, end: micros(range.end), reached }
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
    let start = match (&filter.part, after) {
        (Part::PurgedIn(range), _) => return purged_in(store, filter, range, after, limit).await,
        (Part::FromAnywhere { random, retention }, None) => anywhere(store, *random, *retention).await?,
        (Part::Key(key), None) => filter.wanted_scope().map(|scope| before(scope.as_str(), key.as_str())),
        _ => after.cloned(),
    };
    let rows = store.by_key(filter, Position::after(filter, start.as_ref())?, limit as i64).await?;
    Ok(Page { marks: S::MARKS, ..rows::page(filter, limit, &rows)? })
}

/// Lists records by `purge_at`. The next page begins at this page's last `purge_at`, because the index does not order
/// equal values. If one value fills a whole page, its remaining records are skipped, and only a full listing finds
/// them.
async fn purged_in(
    store: &impl Listing,
    filter: &Filter,
    range: &Range<Duration>,
    after: Option<&Cursor>,
    limit: usize,
) -> Result<Page, StoreError> {
    let reached = after.map_or(Ok(0), |cursor| cursor.as_str().parse());
    let reached = reached.map_err(|_| StoreError::rejected("the cursor belongs to another list"))?;
    let rows = store.by_purge_at(Window::new(range, reached), limit as i64).await?;
    let mut page = rows::page(filter, limit, &rows)?;
    let last = rows.last().filter(|_| page.next.is_some()).map_or(Ok(None), |row| row.number(PURGE_AT))?;
    page.next = last.map(|last| Cursor::new(last.max(reached + 1).to_string()));
    Ok(page)
}

/// Returns the position just before a record. Keys are printable ASCII, and are ordered by their bytes.
fn before(scope: &str, key: &str) -> Cursor {
    let mut earlier = key.to_owned();
    let last = earlier.pop().map_or(b' ', |last| last as u8);
    earlier.extend([char::from(last - 1), '\x7f']);
    Position::cursor(&rows::stored_scope(scope), &earlier)
}

/// Returns the position of a random record. It picks a random time instead of a random key, because the distribution of
/// keys is unknown, whereas records arrive spread over time.
async fn anywhere(store: &impl Listing, random: u64, retention: Duration) -> Result<Option<Cursor>, StoreError> {
    let start = retention.min(MARKED.start).mul_f64(f64::from((random >> 32) as u32) / f64::from(u32::MAX));
    let rows = store.by_purge_at(Window::new(&(start..Duration::MAX), 0), NEIGHBOURS as i64).await?;
    let chosen = rows.get(random as u32 as usize % rows.len().max(1));
    chosen.map(|row| Ok(Position::cursor(&row.text(0)?, &row.text(1)?))).transpose()
}
