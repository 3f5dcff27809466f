//! Lists the store's *records*, the Redis strings that each hold the state of one idempotency key.
//!
//! Operators list records, and so does the *recovery scan*, a background task that looks for requests that died
//! halfway. For each page, a [scan](super::scan) finds the Redis keys, and this module reads a summary of each record.
//!
//! A summary needs the *head* (the fixed fields at the start of the string), the string's length and its TTL. The
//! response behind the head is not read. The TTL of an unfinished record shows whether its request is still alive, so
//! the head and the TTL have to belong to the same moment. A script reads them atomically.
//!
//! Each record has its own command, because hosted services reject a script that does not name its keys, and a cluster
//! rejects one whose keys are in several slots.

use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use http::StatusCode;
use redis::{Cmd, ErrorKind, RedisError, RedisResult, from_redis_value};

use super::{
    RedisConnection, RedisStore,
    adapter::store_error,
    record::{self, HEAD_END, Head, HeadState, RESPONSE_START, STEPS_START},
    scripts::{self, ListedRecord},
};
use crate::store::{Cursor, Filter, Inspect, Keeping, Page, Phase, RecordId, StoreError, Summary, Token, scan::Part};

/// How many times a record that keeps changing is read without a script, before the listing fails.
const MAX_READS: usize = 5;

/// The reply of `PTTL` for a key that does not exist.
const NO_SUCH_KEY: i64 = -2;

#[async_trait]
impl<C: RedisConnection> Inspect for RedisStore<C> {
    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        // A filter that names one record needs no scan.
        if let Part::Key(key) = &filter.part
            && let Some(scope) = filter.wanted_scope()
        {
            let id = RecordId::new(scope.clone(), key.clone());
            return self.read_page(filter, &[id]).await;
        }

        let scanned = self.scan(filter, after, limit).await?;
        // Skip the keys of other applications that have the same prefix.
        let ids: Vec<RecordId> = scanned
            .keys
            .iter()
            .filter_map(|key| str::from_utf8(key).ok())
            .filter_map(|key| record::parse_redis_key(&self.writer.prefix, key))
            .collect();

        let mut page = self.read_page(filter, &ids).await?;
        page.next = scanned.next;
        Ok(page)
    }

    /// Sets how long the record of a request that has died is kept, counted from the time when its ownership ran out.
    fn keep_abandoned<'a>(&'a self, id: &'a RecordId, token: Token, kept_for: Duration) -> Option<Keeping<'a>> {
        let command = scripts::keep(&self.redis_key(id), token, kept_for);
        Some(Box::pin(self.writer.write_unbatched(id, command)))
    }
}

impl<C: RedisConnection> RedisStore<C> {
    /// Reads these records concurrently, and returns a page with those that match the filter.
    async fn read_page(&self, filter: &Filter, ids: &[RecordId]) -> Result<Page, StoreError> {
        let results = join_all(ids.iter().map(|id| self.read_record(filter, id))).await;

        let mut page = Page::default();
        for (id, result) in ids.iter().zip(results) {
            match result {
                Ok(Some(listed)) => page.add(filter, summarize(id, &listed).map(Some))?,
                Ok(None) => {}
                Err(error) if belongs_to_other_application(&error, filter) => {}
                Err(error) => return Err(store_error(error)),
            }
        }
        Ok(page)
    }

    /// Reads one record for a listing. Returns `None` if the record is gone, or cannot match the filter.
    async fn read_record(&self, filter: &Filter, id: &RecordId) -> RedisResult<Option<ListedRecord>> {
        let key = self.redis_key(id);

        // Nearly all records are completed, and this listing does not want them. Some hosted services charge for each
        // command, also within a script. So one command rules those records out, instead of the script's three.
        if filter.excludes_completed() {
            let head = self.read_head(&key).await?;
            if Head::parse(&head).is_ok_and(|head| head.is_completed()) {
                return Ok(None);
            }
        }

        match self.query(&scripts::summary(&key)).await {
            Ok(reply) => scripts::parse_summary(reply),
            // An operator may have read access only, which is not enough for a script. The recovery scan gets no such
            // fallback, because it could not finish the work of a record that it may not write.
            Err(error) if error.code() == Some("NOPERM") && !filter.for_recovery => {
                self.read_without_script(&key).await
            }
            Err(error) => Err(error),
        }
    }

    /// Reads a record for a user who may only read it, because a script needs write access to the keys that it names.
    async fn read_without_script(&self, key: &str) -> RedisResult<Option<ListedRecord>> {
        for _ in 0..MAX_READS {
            let head = self.read_head(key).await?;
            let len = match self.query(&Cmd::strlen(key)).await {
                Ok(reply) => from_redis_value(reply)?,
                // As in the script, the length is optional, because the user may lack the privilege for `STRLEN`.
                Err(_) => 0,
            };
            let ttl_millis = from_redis_value(self.query(&Cmd::pttl(key)).await?)?;

            // These commands are not atomic. If the record was rewritten between them, the TTL may belong to its new
            // text, so start again. A value that is not a record is reported as damaged, whatever its TTL is.
            let is_record = Head::parse(&head).is_ok();
            if is_record && self.read_head(key).await? != head {
                continue;
            }

            let exists = ttl_millis != NO_SUCH_KEY && !head.is_empty();
            return Ok(exists.then_some(ListedRecord { head, len, ttl_millis }));
        }
        Err((ErrorKind::Client, "a record kept changing while it was read").into())
    }

    /// Returns the text of a record up to [`HEAD_END`], which is empty if the key does not exist.
    async fn read_head(&self, key: &str) -> RedisResult<Vec<u8>> {
        let reply = self.query(&Cmd::getrange(key, 0, HEAD_END as isize)).await?;
        Ok(from_redis_value(reply)?)
    }
}

/// Returns whether the error of a read shows that its Redis key belongs to another application with the same prefix.
fn belongs_to_other_application(error: &RedisError, filter: &Filter) -> bool {
    match error.code() {
        // Every record is a string.
        Some("WRONGTYPE") => true,
        Some("NOPERM") => {
            // `NOPERM` can be about the key or about the command, and only the message for a key says "to access". A
            // denied command fails for every key, so skipping those would make the listing look empty.
            let is_key_denied = error.detail().is_some_and(|detail| detail.contains("to access"));
            // If the caller has asked for one user's or tenant's records (a scope), a denied key is one of those.
            is_key_denied && filter.wanted_scope().is_none()
        }
        _ => false,
    }
}

/// Converts what was read of a record into its entry in a listing. Fails if the record is damaged.
fn summarize(id: &RecordId, listed: &ListedRecord) -> Result<Summary, StoreError> {
    let head = Head::parse(&listed.head)?;
    let phase = match head.state {
        HeadState::Started { kept_for } => Phase::of(&record::lease_state(kept_for, listed.ttl_millis)?),
        HeadState::Completed { status } => {
            let Ok(status) = StatusCode::from_bytes(status.as_bytes()) else {
                return Err(StoreError::damaged("the record's status cannot be read"));
            };
            Phase::Completed { status, bytes: listed.len.checked_sub(RESPONSE_START as u64) }
        }
    };
    let expires_in = head.expires_in(listed.ttl_millis);

    let mut summary = Summary::new(Some(id.scope().clone()), id.key().clone(), head.attempt, phase, expires_in);
    summary.token = Some(head.token);
    // What follows the head of an unfinished record is its handler's saved progress, the steps.
    summary.steps_len = listed.len.checked_sub(STEPS_START as u64);
    Ok(summary)
}
