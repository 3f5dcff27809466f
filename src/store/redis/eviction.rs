//! Refuses claims while the server may evict records, because the retry of an evicted key would run again.
//!
//! The store asks the server before its first claim, and before each claim for as long as the server evicts. After
//! that, a background task asks once a minute, because the setting can change, and so can the primary.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use redis::{
    RedisError, RedisResult,
    cluster_routing::{Route, RoutingInfo, SingleNodeRoutingInfo, SlotAddr},
    from_redis_value,
};
use tokio::time::{Instant, timeout};

use super::{RedisConnection, RedisStore, adapter::store_error, check::Info, record};
use crate::store::{RecordId, StoreError, Unfit};

const INTERVAL: Duration = Duration::from_secs(60);

/// How long the store waits for all primaries of a cluster. A shard that is down must not block the keys of the others.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a store and its clones know about their server.
#[derive(Debug, Clone, Default)]
pub(super) struct Eviction(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
struct Known {
    finding: Finding,
    /// When all primaries were last asked.
    asked: Option<Instant>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Finding {
    #[default]
    Unknown,
    /// No primary evicts, as far as it shows its settings.
    Keeps,
    Evicts,
}

impl Eviction {
    /// Returns the last finding, and whether the caller has to ask all primaries again.
    fn take_turn(&self) -> (Finding, bool) {
        let mut known = self.known();
        let is_due = known.asked.is_none_or(|asked| asked.elapsed() >= INTERVAL);
        if is_due {
            known.asked = Some(Instant::now());
        }
        (known.finding, is_due)
    }

    // No code of the user runs under the lock.
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<C: RedisConnection> RedisStore<C> {
    /// Lets the store use a server that may evict records when its memory is full. **The retry of an evicted key runs
    /// again.** Default: the store refuses such a server.
    ///
    /// A server evicts if it has a `maxmemory`, and a `maxmemory-policy` other than `noeviction`. Without this option,
    /// [`connect`](RedisStore::connect) and its variants fail on such a server. A store that is already in use rejects
    /// each request with 503, even with [`OnOutage::Proceed`](crate::OnOutage::Proceed), until the server is corrected.
    /// The store notices a new policy within a minute. It accepts a server that does not show its settings in `INFO`.
    ///
    /// The future of each `connect` function has this method too. Call it there, before `await`:
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// use tower_idempotency::RedisStore;
    ///
    /// let store = RedisStore::connect("redis://cache").allow_eviction().await?;
    /// let lazy = RedisStore::connect_lazy("redis://cache")?.allow_eviction();
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn allow_eviction(self) -> Self {
        Self { eviction: None, ..self }
    }

    /// Fails if the server may evict this record, or if that cannot be found out right now.
    pub(super) async fn refuse_eviction(&self, id: &RecordId) -> Result<(), StoreError> {
        let Some(eviction) = &self.eviction else { return Ok(()) };
        let (finding, is_due) = eviction.take_turn();
        if finding == Finding::Keeps {
            if is_due {
                let store = self.clone();
                self.writes.home.spawn(async move { store.ask_all_primaries().await });
            }
            return Ok(());
        }
        let store = self.clone();
        let name = record::name(&self.writes.prefix, id);
        let ask = async move {
            let Some(cluster) = &store.cluster else { return store.ask_all_primaries().await };
            if is_due || finding == Finding::Evicts {
                match store.ask_all_primaries().await {
                    Err(error) if !error.is_unfit() => {}
                    found => return found,
                }
            }
            let primary = SingleNodeRoutingInfo::SpecificNode(Route::with_key(&name, SlotAddr::Master));
            let reply = cluster.route(redis::cmd("INFO"), RoutingInfo::SingleNode(primary)).await;
            examine(reply.and_then(|reply| Ok(from_redis_value(reply)?)))
        };
        self.writes.home.run(ask).await
    }

    /// Fails if a primary evicts, or else if one has not replied.
    pub(super) async fn ask_all_primaries(&self) -> Result<(), StoreError> {
        let Some(eviction) = &self.eviction else { return Ok(()) };
        let longest = if self.cluster.is_some() { CLUSTER_TIMEOUT } else { Duration::MAX };
        let found = match timeout(longest, self.query_primaries(&redis::cmd("INFO"))).await {
            Ok(replies) => {
                let errors = replies.into_iter().filter_map(|reply| examine(reply).err());
                errors.max_by_key(StoreError::is_unfit).map_or(Ok(()), Err)
            }
            Err(elapsed) => Err(StoreError::unavailable(elapsed)),
        };
        let mut known = eviction.known();
        known.asked = Some(Instant::now());
        known.finding = match &found {
            Ok(()) => Finding::Keeps,
            Err(error) if error.is_unfit() => Finding::Evicts,
            Err(_) if known.finding == Finding::Keeps => Finding::Keeps,
            Err(_) => Finding::Unknown,
        };
        found
    }
}

/// Fails if this reply to `INFO` shows that the server evicts, or if the server has not replied.
fn examine(reply: RedisResult<String>) -> Result<(), StoreError> {
    let text = match reply {
        Err(error) if is_hidden(&error) => return Ok(()),
        reply => reply.map_err(store_error)?,
    };
    let info = Info(&text);
    let Some(policy) = info.evicting_policy().filter(|_| !info.is_replica()) else { return Ok(()) };
    Err(StoreError::unavailable(Unfit(format!(
        "Redis has the maxmemory-policy {policy}, so it may evict a record, and the retry would run again; set \
         maxmemory-policy to noeviction, or accept that risk with `allow_eviction`, as in \
         `RedisStore::connect(url).allow_eviction().await`"
    ))))
}

/// Returns whether the server or a proxy will never run `INFO` for this user. Proxies have error codes of their own.
fn is_hidden(error: &RedisError) -> bool {
    const TEMPORARY: [&str; 7] = ["NOAUTH", "WRONGPASS", "LOADING", "BUSY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN"];
    error.code().is_some_and(|code| !TEMPORARY.contains(&code))
}
