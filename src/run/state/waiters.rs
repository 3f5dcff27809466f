//! Queues the retries that wait for a running request, so that a burst of duplicates is no burst of store calls.
//!
//! A client sends the same request a hundred times. One becomes the *owner* of the idempotency key, and runs. If the
//! other 99 polled the store for its response, they could overload it. So they form a queue, and only the first of
//! them, the *head*, watches the owner. It then sends a *claim*, the store call that gets either the key or its stored
//! response.
//!
//! A queue is a fair async mutex. Holding the lock means being the head, and the value inside is the head's message to
//! the waiters behind it:
//!
//! | the head's claim gets | it leaves | the next waiter |
//! | --- | --- | --- |
//! | the stored response | [`Found::Response`] | replays it without a store call |
//! | a rejection that all duplicates would get | [`Found::Rejection`] | claims at once, and so do all others |
//! | anything else that ends its wait | [`Found::Nothing`] | becomes the head, and claims |
//!
//! Each request has a [`Waiter`], which does nothing unless the request has to wait.

use std::{
    collections::HashMap,
    fmt,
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

/// Identifies a request by its key's record and a hash of its content. Only true duplicates may share a response.
type QueueKey = (RecordId, Fingerprint);

/// A queue is a fair lock, which its first waiter holds.
type Queue = AsyncMutex<Found>;

/// What the first waiter of a queue has left for those behind it.
#[derive(Default)]
enum Found {
    #[default]
    Nothing,
    Response(StoredResponse),
    /// The record rejects retries. Each waiter needs its own claim for the details, but need not queue for that claim.
    Rejection,
}

/// The queues of a layer and its clones.
#[derive(Default)]
pub(in crate::run) struct Waiters {
    /// The waiters own their queue, so it is freed when the last one leaves.
    queues: Mutex<HashMap<QueueKey, Weak<Queue>>>,
    /// The number of waiting callers, in all queues together. It guards no other data, so `Relaxed` is enough.
    count: Arc<AtomicUsize>,
}

/// One caller's position among the [`Waiters`].
#[derive(Default)]
pub(in crate::run) struct Waiter {
    /// The shared [`Waiters::count`], once it includes this caller. Dropping the waiter decrements it.
    count: Option<Arc<AtomicUsize>>,
    /// The lock of the caller's queue, while the caller is first in it.
    head: Option<OwnedMutexGuard<Found>>,
    /// Whether the caller has already left a queue because of a [`Found::Rejection`].
    has_left_for_rejection: bool,
}

/// What a caller has to do after [`Waiter::queue_up`].
pub(in crate::run) enum Queued {
    /// Nobody was ahead of the caller, so it has to watch the owner.
    First,
    /// The caller has waited behind others, or until its deadline. The key may have another owner by now.
    ClaimAgain,
    /// A retry ahead of the caller has found this response.
    Replay(StoredResponse),
}

impl Waiters {
    /// Returns the queue for a request, which the first call creates.
    fn get_or_create_queue(&self, key: QueueKey) -> Arc<Queue> {
        let mut queues = self.queues.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }

        // Remove the empty queues before the map has to grow.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::default();
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}

/// Omits the keys and the responses.
impl fmt::Debug for Waiters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Waiters").field("count", &self.count).finish_non_exhaustive()
    }
}

impl Waiter {
    /// Counts this caller as waiting, unless it is counted already. Returns `false` if `max_waiters` others are.
    pub(in crate::run) fn try_enter(&mut self, waiters: &Waiters, max_waiters: usize) -> bool {
        if self.count.is_some() {
            return true;
        }

        let counted = waiters.count.fetch_update(Relaxed, Relaxed, |count| (count < max_waiters).then_some(count + 1));
        if counted.is_err() {
            return false;
        }
        self.count = Some(Arc::clone(&waiters.count));
        true
    }

    /// Joins the queue of a request, and waits until this caller is first in it, or until `deadline`.
    pub(in crate::run) async fn queue_up(&mut self, waiters: &Waiters, key: QueueKey, deadline: Instant) -> Queued {
        if self.head.is_some() {
            return Queued::First;
        }

        let queue = waiters.get_or_create_queue(key);
        if let Ok(mut head) = Arc::clone(&queue).try_lock_owned() {
            // This caller has just met an owner, so whatever an earlier waiter has left is outdated.
            *head = Found::Nothing;
            self.head = Some(head);
            return Queued::First;
        }

        let Ok(mut head) = timeout_at(deadline, queue.lock_owned()).await else { return Queued::ClaimAgain };
        let queued = match &*head {
            Found::Nothing => Queued::ClaimAgain,
            Found::Response(response) => Queued::Replay(response.clone()),
            // This caller has already acted on a rejection, and its claim has found a running owner instead. So the
            // message is outdated. If the caller acted on it again, it would claim in a busy loop.
            Found::Rejection if self.has_left_for_rejection => {
                *head = Found::Nothing;
                Queued::ClaimAgain
            }
            // Dropping `head` lets the next waiter claim at the same time.
            Found::Rejection => {
                self.has_left_for_rejection = true;
                return Queued::ClaimAgain;
            }
        };
        self.head = Some(head);
        queued
    }

    /// Leaves the queue, and passes a stored response on to the other waiters.
    pub(in crate::run) fn leave_with_response(&mut self, response: &StoredResponse) {
        if let Some(mut head) = self.head.take() {
            *head = Found::Response(response.clone());
        }
    }

    /// Leaves the queue, and lets the other waiters claim concurrently, because the record would reject them too.
    /// Otherwise each of them would wait for the round trips of all those before it.
    pub(in crate::run) fn leave_with_rejection(&mut self) {
        if let Some(mut head) = self.head.take() {
            *head = Found::Rejection;
        }
    }

    /// Leaves the queue without having found anything, so that the next waiter becomes the first.
    pub(in crate::run) fn leave(&mut self) {
        self.head = None;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        if let Some(count) = &self.count {
            count.fetch_sub(1, Relaxed);
        }
    }
}
