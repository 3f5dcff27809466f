//! A store that lists very short pages, so that a few records can simulate millions.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use async_trait::async_trait;
use support::hooks::{Hooked, Hooks, Keeping};
use tower_idempotency::store::{
    Claim, Claimed, Cursor, Filter, Inspect, Page, Phase, Record, RecordId, State, StoreError, Token,
};

use super::app::*;

#[derive(Debug)]
pub(super) struct Paged<S> {
    inner: S,
    size: usize,
    /// How long each page takes.
    pub(super) delay: Duration,
    /// Abandoned records look as they will this many days and an hour from now.
    pub(super) days_later: u32,
    /// Whether the call with this number fails.
    pub(super) fails: fn(usize) -> bool,
    /// Whether the record with this key cannot be read.
    pub(super) is_unavailable: fn(&str) -> bool,
    /// Whether the store implements `keep_abandoned`, which a custom store need not do.
    pub(super) can_keep: bool,
    pub(super) pages: AtomicUsize,
    /// How many pages were not the last of their list.
    pub(super) full_pages: AtomicUsize,
    /// After so many of those, each call hangs.
    pub(super) most_full_pages: usize,
    /// The keys on all pages so far.
    pub(super) listed: Mutex<Vec<String>>,
    /// While a test holds this lock, only the first page of a listing is read, and no recovery starts.
    pub(super) pause: tokio::sync::Mutex<()>,
}

impl<S> Paged<S> {
    pub(super) fn new(inner: S, size: usize) -> Hooked<Self> {
        let (pages, full_pages, listed) = Default::default();
        let (delay, most_full_pages) = (Duration::ZERO, usize::MAX);
        Hooked(Self {
            inner,
            size,
            delay,
            days_later: 0,
            fails: |_| false,
            is_unavailable: |_| false,
            can_keep: true,
            pages,
            full_pages,
            most_full_pages,
            listed,
            pause: tokio::sync::Mutex::default(),
        })
    }

    fn later(&self) -> Duration {
        self.days_later * DAY + self.days_later.min(1) * 60 * MINUTE
    }
}

#[async_trait]
impl<S: Inspect> Hooks for Paged<S> {
    fn inner(&self) -> &dyn Store {
        &self.inner
    }

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        drop(self.pause.lock().await);
        self.inner.claim(id, claim).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        if (self.is_unavailable)(id.key().as_str()) {
            return Err(StoreError::unavailable("its node is down"));
        }
        let mut record = self.inner.lookup(id).await?;
        if let Some(Record { state: State::Abandoned { since }, .. }) = &mut record {
            *since += self.later();
        }
        Ok(record)
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, _: usize) -> Result<Page, StoreError> {
        if self.full_pages.load(SeqCst) >= self.most_full_pages {
            return std::future::pending().await;
        }
        if after.is_some() {
            drop(self.pause.lock().await);
        }
        sleep(self.delay).await;
        let mut page = self.inner.list(filter, after, self.size).await?;
        for record in &mut page.records {
            if let Phase::Abandoned { since } = &mut record.phase {
                (*since, record.expires_in) = (*since + self.later(), record.expires_in.saturating_sub(self.later()));
            }
        }
        if (self.fails)(self.pages.fetch_add(1, SeqCst)) {
            return Err(StoreError::unavailable("the connection broke"));
        }
        self.listed.lock().unwrap().extend(page.records.iter().map(|record| record.key.as_str().to_owned()));
        self.full_pages.fetch_add(page.next.is_some().into(), SeqCst);
        Ok(page)
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        self.inner.keep_abandoned(id, token, unsettled).filter(|_| self.can_keep)
    }
}
