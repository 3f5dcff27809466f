//! Reads the records of one shard in chunks, for an operator's tool or a background task that lists the store.
//!
//! The shard is unlocked between two chunks, and its table reorders the records whenever one is removed. An index into
//! the table would therefore skip records. So a listing reads in the order of the records' hashes, which never change.
//!
//! Sorting the hashes again for each chunk would be slow, so `Shard::listing_order` caches them. Concurrent listings
//! share that cache, which is never older than the start of any of them. It may be dropped at any time, and may name
//! records that are gone, which are skipped.

use super::Shard;
use crate::store::{
    RecordId, StoreError, Summary,
    memory::{entry::Entry, expiries::Moment},
};

impl Shard {
    /// Returns a record as a listing shows it, unless it is absent or has expired.
    pub(in crate::store::memory) fn summary(
        &mut self,
        id: &RecordId,
        now: Moment,
    ) -> Result<Option<Summary>, StoreError> {
        let Some(entry) = self.table.find(id) else { return Ok(None) };
        entry.summary(now)
    }

    /// Returns the next chunk: about `limit` records whose hash is at least `from_hash`, ordered by hash. Expired
    /// records are included.
    ///
    /// Start at 0, continue above the last hash of each chunk, and stop at an empty chunk. No record is then returned
    /// twice. Records that are created meanwhile may be missed.
    pub(in crate::store::memory) fn list(&mut self, from_hash: u64, limit: usize) -> Vec<&Entry> {
        // A cache from an earlier listing lacks the records that were created since, and this listing has to see them.
        let is_new_listing = from_hash == 0;
        if is_new_listing {
            self.listing_order = None;
        }
        let order = self.listing_order.get_or_insert_with(|| self.table.sorted_hashes());
        let start = order.partition_point(|hash| *hash < from_hash);
        let hashes = &order[start..];

        let mut found = Vec::with_capacity(limit.min(hashes.len()));
        for &hash in hashes {
            if found.len() >= limit {
                break;
            }
            // Records with the same hash stay together, even beyond `limit`, because the next chunk starts above that
            // hash.
            found.extend(self.table.with_hash(hash));
        }

        // The listing has reached the end of this shard, so it no longer needs the cache.
        if found.is_empty() {
            self.listing_order = None;
        }
        found
    }
}
