//! Retries that wait for a key. They queue up in each process, and only the first one asks the store.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    time::{Instant, sleep, timeout_at},
};

use super::{Claimant, Engine, Reply, Start, ownership::Stage};
use crate::{
    fingerprint::Fingerprint,
    response::StoredResponse,
    store::{RecordId, State, Token},
};

/// A fair lock around the response, once a waiter has it.
type Queue = AsyncMutex<Option<StoredResponse>>;

type Queues = HashMap<(RecordId, Fingerprint), Weak<Queue>>;

/// The queues of a layer and its clones.
#[derive(Default)]
pub(super) struct Waiters {
    queues: Mutex<Queues>,
    count: Arc<AtomicUsize>,
}

/// The place of one retry among the waiters.
#[derive(Default)]
pub(super) struct Place {
    /// The number of waiters, once it includes this one.
    count: Option<Arc<AtomicUsize>>,
    /// The head of its queue, once it has reached it.
    head: Option<OwnedMutexGuard<Option<StoredResponse>>>,
}

impl Waiters {
    fn queue(&self, request: (RecordId, Fingerprint)) -> Arc<Queue> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(&request).and_then(Weak::upgrade) {
            return queue;
        }
        // Empty queues make room before the map grows.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::default();
        queues.insert(request, Arc::downgrade(&queue));
        queue
    }
}

impl Place {
    /// Counts this retry as waiting. Returns `false` if there is no room for it.
    pub(super) fn enter(&mut self, engine: &Engine) -> bool {
        let (count, most) = (&engine.executions.waiters.count, engine.policy.max_waiters.unwrap_or(usize::MAX));
        if self.count.is_none() && count.fetch_update(Relaxed, Relaxed, |n| (n < most).then_some(n + 1)).is_ok() {
            self.count = Some(Arc::clone(count));
        }
        self.count.is_some()
    }

    /// Leaves the queue, and passes a stored response on to the other waiters.
    pub(super) fn leave(&mut self, start: &Start) {
        if let (Some(mut head), Start::Reply(Reply::Stored(response))) = (self.head.take(), start) {
            *head = Some(response.clone());
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(count) = &self.count {
            count.fetch_sub(1, Relaxed);
        }
    }
}

impl Claimant {
    /// Waits until another claim is worth it, or until `deadline`. Returns the response if another waiter has got it.
    pub(super) async fn wait(&self, place: &mut Place, owner: Token, deadline: Instant) -> Option<StoredResponse> {
        if place.head.is_none() {
            let queue = self.engine.executions.waiters.queue((self.id.clone(), self.claim.fingerprint));
            place.head = Arc::clone(&queue).try_lock_owned().ok();
            if place.head.is_none() {
                place.head = timeout_at(deadline, queue.lock_owned()).await.ok();
                // The key may have another owner by now.
                return place.head.as_deref().cloned().flatten();
            }
        }
        self.wait_for(owner, deadline).await;
        None
    }

    /// Waits until the record may no longer be in flight under `owner`, or until `deadline`. An owner in this process
    /// wakes this run up. For other processes, this asks the store with growing pauses.
    async fn wait_for(&self, owner: Token, deadline: Instant) {
        const FIRST_PAUSE: Duration = Duration::from_millis(10);
        const LONGEST_PAUSE: Duration = Duration::from_millis(500);
        let (mut pause, local) = (FIRST_PAUSE, || self.engine.executions.find(&self.id, owner));
        loop {
            // Checked each time, because an owner in this process may learn of its claim later than others.
            if let Some(ended) = local().and_then(|run| run.watch()) {
                let _ = timeout_at(deadline, ended).await;
                return;
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            sleep(pause.min(left)).await;
            let is_in_flight = local().is_some_and(|run| run.state().stage != Stage::Ended)
                || match self.engine.look_up(&self.id).await {
                    Ok(Some(record)) => record.token == owner && matches!(record.state, State::InFlight { .. }),
                    Ok(None) => false,
                    // The store may recover before the deadline.
                    Err(error) => error.is_unavailable(),
                };
            if !is_in_flight {
                return;
            }
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }
}
