//! Per-process queues of retries that wait for a key.
//!
//! Only the first retry in a queue polls the store.

use std::{
    collections::HashMap,
    ops::ControlFlow,
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard},
    time::{Instant, timeout_at},
};

use crate::{fingerprint::Fingerprint, response::StoredResponse, store::RecordId};

/// A fair lock, which the first waiter holds.
type Queue = AsyncMutex<Found>;

/// What the first waiter of a queue has left for those behind it.
#[derive(Default)]
enum Found {
    #[default]
    Nothing,
    Response(StoredResponse),
    /// The record rejects retries. Each waiter needs its own claim for the details, but need not wait for its turn.
    Rejection,
}

type Queues = HashMap<(RecordId, Fingerprint), Weak<Queue>>;

/// The queues of a layer and its clones.
#[derive(Default)]
pub(in crate::run) struct Waiters {
    queues: Mutex<Queues>,
    count: Arc<AtomicUsize>,
}

/// The place of one retry among the waiters.
#[derive(Default)]
pub(in crate::run) struct Place {
    /// The number of waiters, once it includes this one.
    count: Option<Arc<AtomicUsize>>,
    /// The head of its queue, once it has reached it.
    head: Option<OwnedMutexGuard<Found>>,
    /// Whether it has already left a queue because of a [`Found::Rejection`].
    has_left_for_rejection: bool,
}

/// Omits the keys and the responses.
impl std::fmt::Debug for Waiters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiters").field("count", &self.count).finish_non_exhaustive()
    }
}

impl Waiters {
    fn queue(&self, request: (RecordId, Fingerprint)) -> Arc<Queue> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(&request).and_then(Weak::upgrade) {
            return queue;
        }
        // Remove empty queues before the map has to grow.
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
    pub(in crate::run) fn enter(&mut self, waiters: &Waiters, most: usize) -> bool {
        let count = &waiters.count;
        if self.count.is_none() && count.fetch_update(Relaxed, Relaxed, |n| (n < most).then_some(n + 1)).is_ok() {
            self.count = Some(Arc::clone(count));
        }
        self.count.is_some()
    }

    /// Leaves the queue, and passes a stored response on to the other waiters.
    pub(in crate::run) fn leave(&mut self, replayed: Option<&StoredResponse>) {
        if let (Some(mut head), Some(response)) = (self.head.take(), replayed) {
            *head = Found::Response(response.clone());
        }
    }

    /// Leaves the queue, and lets the other waiters claim concurrently, because the record would reject them too. In
    /// turn, each of them would wait for the round trips of all those before it.
    pub(in crate::run) fn leave_after_rejection(&mut self) {
        if let Some(mut head) = self.head.take() {
            *head = Found::Rejection;
        }
    }

    /// Returns `Continue` if this retry is first in its queue. Otherwise waits until it is first, and returns any
    /// response that its predecessor has found. The key may have another owner by then.
    pub(in crate::run) async fn queue_up(
        &mut self,
        waiters: &Waiters,
        request: (RecordId, Fingerprint),
        deadline: Instant,
    ) -> ControlFlow<Option<StoredResponse>> {
        if self.head.is_some() {
            return ControlFlow::Continue(());
        }
        let queue = waiters.queue(request);
        if let Ok(mut head) = Arc::clone(&queue).try_lock_owned() {
            // This retry has just met an owner, and nobody is before it.
            *head = Found::Nothing;
            self.head = Some(head);
            return ControlFlow::Continue(());
        }
        let Ok(mut head) = timeout_at(deadline, queue.lock_owned()).await else { return ControlFlow::Break(None) };
        let mut response = None;
        match &*head {
            Found::Nothing => {}
            Found::Response(found) => response = Some(found.clone()),
            // This retry has met a new owner since, and would otherwise claim again and again.
            Found::Rejection if self.has_left_for_rejection => *head = Found::Nothing,
            Found::Rejection => {
                self.has_left_for_rejection = true;
                return ControlFlow::Break(None);
            }
        }
        self.head = Some(head);
        ControlFlow::Break(response)
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(count) = &self.count {
            count.fetch_sub(1, Relaxed);
        }
    }
}
