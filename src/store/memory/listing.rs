//! Lists the records of a memory store page by page, for operators and for the scan that finds interrupted requests.
//!
//! The store's records are spread over shards, each with its own lock. Requests must not wait long for such a lock, so
//! a page is read in small chunks, with the shard unlocked in between. The cursor `"3 1200"` means that the next page
//! starts in shard 3, at the first record whose hash is at least 1200.
//!
//! [`Inspect`] also has one write, `keep_abandoned`, with which the scan changes when an interrupted request's record
//! expires.

use std::time::Duration;

use async_trait::async_trait;
use tokio::task::yield_now;

use super::{MemoryStore, RECORDS_PER_LOCK, SHARDS};
use crate::store::{Cursor, Filter, Inspect, Keeping, Page, RecordId, StoreError, Token, scan::Part};

/// Lists the shards one after the other. The cursor contains a shard and the hash at which to continue.
#[async_trait]
impl Inspect for MemoryStore {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        // The filter names both parts of a record's ID, the scope (tenant) and the key, so one lookup is enough.
        if let Part::Key(key) = &filter.part
            && let Some(scope) = filter.wanted_scope()
        {
            let id = RecordId::new(scope.clone(), key.clone());
            let summary = self.lock_shard_of(&id).summary(&id, self.now());
            let mut page = Page::default();
            page.add(filter, summary)?;
            return Ok(page);
        }

        let mut position = match after {
            Some(cursor) => ListPosition::parse(cursor)
                .ok_or_else(|| StoreError::rejected("the cursor belongs to another store"))?,
            None => ListPosition { shard_index: 0, next_hash: 0 },
        };
        let mut remaining = limit.max(1);
        let mut page = Page::default();
        while position.shard_index < SHARDS {
            if remaining == 0 {
                page.next = Some(position.to_cursor());
                break;
            }
            let read = self.list_chunk(&mut position, remaining.min(RECORDS_PER_LOCK), filter, &mut page)?;
            remaining = remaining.saturating_sub(read);
            // Nothing else awaits here, so listing all records would block the thread.
            yield_now().await;
        }
        Ok(page)
    }

    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, unsettled: Duration) -> Option<Keeping<'a>> {
        Some(Box::pin(async move {
            let mut shard = self.lock_shard_of(id);
            Ok(shard.keep_abandoned(id, token, unsettled, self.now()))
        }))
    }
}

impl MemoryStore {
    /// Adds about `limit` records of one shard to a page, under one lock, and advances `position` beyond them.
    ///
    /// Returns how many records were read. That may exceed `limit`, because records with the same hash stay together.
    fn list_chunk(
        &self,
        position: &mut ListPosition,
        limit: usize,
        filter: &Filter,
        page: &mut Page,
    ) -> Result<usize, StoreError> {
        let mut shard = self.lock_shard(position.shard_index);
        let now = self.now();
        let entries = shard.list(position.next_hash, limit);
        for entry in &entries {
            page.add(filter, entry.summary(now))?;
        }

        // The shard is finished if the chunk is empty, or ends with the highest possible hash.
        let next_hash = entries.last().and_then(|last| last.hash().checked_add(1));
        *position = match next_hash {
            Some(next_hash) => ListPosition { shard_index: position.shard_index, next_hash },
            None => ListPosition { shard_index: position.shard_index + 1, next_hash: 0 },
        };
        Ok(entries.len())
    }
}

/// Where a listing continues. A listing reads the shards in order, and each shard in the order of its records' hashes.
struct ListPosition {
    shard_index: usize,
    /// The lowest hash in that shard that has not been read yet.
    next_hash: u64,
}

impl ListPosition {
    fn parse(cursor: &Cursor) -> Option<Self> {
        let (shard_index, next_hash) = cursor.as_str().split_once(' ')?;
        Some(Self { shard_index: shard_index.parse().ok()?, next_hash: next_hash.parse().ok()? })
    }

    fn to_cursor(&self) -> Cursor {
        Cursor::new(format!("{} {}", self.shard_index, self.next_hash))
    }
}
