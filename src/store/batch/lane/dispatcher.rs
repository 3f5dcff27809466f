//! The task that takes batches of writes from a queue, sends them to the database, and answers their callers.
//!
//! A [`Lane`] has two queues of writes (*calls*), which a [`Route`] selects. The calls of one queue are sent in
//! batches. The other has the calls that would delay a batch, such as those whose row is locked, and they are sent one
//! by one.
//!
//! Each queue has at most one [`Dispatcher`], as its flag `has_dispatcher` shows. A call that finds the flag unset sets
//! it and spawns a dispatcher. That dispatcher must clear the flag exactly once: when it finds the queue empty, or else
//! when it is dropped. If it never did, later calls would wait forever. If it did so twice, it could clear the flag of
//! its successor.

use std::{iter, mem, sync::Arc};

use super::{Lane, MAX_LOCK_TRIES, QueuedCall, Route, has_met_lock};
use crate::store::batch::{Backend, Write, WriteResult, fail_all, needs_resend, send};

/// The task that sends the batches of a queue until no call is waiting.
pub(super) struct Dispatcher<B: Backend> {
    pub(super) lane: Arc<Lane<B>>,
    pub(super) route: Route,
    /// Whether the dispatcher has cleared its queue's flag. The queue may then have a new dispatcher, so `drop` must
    /// leave it alone.
    pub(super) is_finished: bool,
}

impl<B: Backend> Dispatcher<B> {
    /// Connects, sends a batch and answers its callers, until the queue is empty. A healthy connection is kept for the
    /// next batch.
    pub(super) async fn run(mut self) {
        let mut kept_session = None;
        loop {
            let backend = &*self.lane.backend;
            let session = match kept_session.take() {
                Some(session) => Ok(session),
                None => {
                    // Do not connect without a waiting call. If that failed, a later call would get the error, although
                    // the store may have recovered by then.
                    if self.lane.unregister_if_idle(self.route) {
                        self.is_finished = true;
                        return;
                    }
                    // A renewal extends the time for which a request owns its record. It must not wait behind other
                    // calls for a connection, or a retry could take the record while the request still runs.
                    if self.route == Route::Batched && self.lane.has_only_renewals() {
                        backend.connect_for_renewals().await
                    } else {
                        backend.connect().await
                    }
                }
            };

            // The batch is taken after connecting, so that it includes the calls that have arrived in the meantime.
            let batch = self.lane.take_batch(self.route);
            if batch.is_empty() {
                // `take_batch` has cleared the flag, because the queue was empty.
                self.is_finished = true;
                return;
            }
            let (calls, callers): (Vec<_>, Vec<_>) =
                batch.into_iter().map(|queued| (queued.call, queued.caller)).unzip();

            let results = match session {
                Ok(mut session) => {
                    let results = send(backend, &mut session, &calls).await;
                    // After an error the connection goes back to its pool, which checks it.
                    if results.iter().all(Result::is_ok) && backend.may_keep(&session) {
                        kept_session = Some(session);
                    }
                    results
                }
                Err(error) => fail_all(&calls, &error),
            };

            self.lane.answer_duplicates(self.route, &calls, &results);
            for ((call, caller), result) in iter::zip(calls, callers).zip(results) {
                self.answer_or_retry(QueuedCall { call, caller }, result);
            }
        }
    }

    /// Sends a result to its caller, unless the call gets another try.
    fn answer_or_retry(&self, mut queued: QueuedCall, result: WriteResult) {
        if needs_resend(&queued.call, &result) {
            queued.call.is_resent = true;
            self.lane.state().queue(self.route).waiting.push_front(queued);
            return;
        }

        // If another session has locked the row, the call tries again. `mark_locked` has to come first, because it
        // makes `submit` choose the queue of single calls, where waiting for the lock delays no batch.
        let tries = queued.call.lock_failures + 1;
        if has_met_lock(&result) && tries < MAX_LOCK_TRIES {
            queued.call.lock_failures = tries;
            self.lane.mark_locked(&queued.call.id);
            self.lane.submit(queued);
            return;
        }

        // The record is not locked any more, so its next calls may join the batches again.
        if result.is_ok() && self.route == Route::Single {
            self.lane.state().locked.remove(&queued.call.id);
        }
        // The caller may be gone.
        let _ = queued.caller.send(result);
    }
}

/// If the runtime ends the dispatcher's task or a statement panics, the waiting callers get an error, and the next call
/// starts a new dispatcher.
impl<B: Backend> Drop for Dispatcher<B> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }

        let mut state = self.lane.state();
        let queue = state.queue(self.route);
        queue.has_dispatcher = false;
        let unsent = mem::take(&mut queue.waiting);

        // The lock is released first, because dropping a call wakes its caller.
        drop(state);
        drop(unsent);
    }
}

impl<B: Backend> Lane<B> {
    /// Unregisters a queue's dispatcher if no call is waiting, and returns whether the dispatcher has to end.
    fn unregister_if_idle(&self, route: Route) -> bool {
        let mut state = self.state();
        let queue = state.queue(route);
        let is_idle = queue.waiting.is_empty();
        queue.has_dispatcher = !is_idle;
        is_idle
    }

    /// Returns whether all calls that wait for a batch are renewals.
    fn has_only_renewals(&self) -> bool {
        let state = self.state();
        state.batched.waiting.iter().all(|queued| matches!(queued.call.write, Write::Renew { .. }))
    }
}
