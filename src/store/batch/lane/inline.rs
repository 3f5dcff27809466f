//! Sends a write from its caller's own task if no other write is in its queue.
//!
//! A write (a [`Call`]) normally waits in a queue, the [`Lane`], from which a separate task sends batches to the
//! database. With little traffic there is nothing to batch, and waking that task only adds latency. So an idle lane
//! lets one call at a time run *inline*.

use std::{slice, sync::Arc};

use super::Lane;
use crate::{
    store::{
        StoreError,
        batch::{Backend, Batching, Call, Write, WriteResult, send},
    },
    task::sync::{to_end, with_caller},
};

impl<B: Backend> Lane<B> {
    /// Reserves the lane's one inline call for `call`. Returns `None` if the call has to be queued instead.
    ///
    /// Other calls do not wait for an inline call, because its caller may not be polled again for a long time. So a
    /// later call can overtake it. The order matters only for renewals, which set how long a request owns its record,
    /// and they never run inline. Nor does any call with [`Batching::Mixed`], where all writes share one connection.
    pub(super) fn begin_inline_if_idle(self: &Arc<Self>, call: &Call) -> Option<InlineCall<B>> {
        if self.backend.batching() == Batching::Mixed || matches!(call.write, Write::Renew { .. }) {
            return None;
        }

        let mut state = self.state();
        let is_sending = state.has_inline_call || state.batched.has_dispatcher || state.single.has_dispatcher;
        // Under concurrent load, batching saves more than an inline call does.
        let is_under_load = state.last_batch_len > 1;
        if is_sending || is_under_load || state.locked.contains(&call.id) {
            return None;
        }

        state.has_inline_call = true;
        Some(InlineCall { lane: Arc::clone(self) })
    }
}

/// The permission to send a call in its caller's task. Until it is dropped, the lane allows no other inline call.
pub(super) struct InlineCall<B: Backend> {
    lane: Arc<Lane<B>>,
}

/// What became of an inline call.
pub(super) struct InlineOutcome {
    /// The call itself, which may still have to be queued.
    pub(super) call: Call,
    /// The call's result, or `None` if the backend had no connection for an inline call.
    pub(super) result: Option<WriteResult>,
}

impl<B: Backend> InlineCall<B> {
    /// Connects, and sends the call.
    ///
    /// If the future is dropped, `to_end` continues the work on the runtime, and `caller.is_gone()` becomes true.
    /// Otherwise callers with a short timeout could close every connection before it is ready.
    pub(super) fn send(self, call: Call) -> impl Future<Output = InlineOutcome> {
        with_caller(move |caller| {
            to_end(async move {
                // The future owns all of `self`, so the lane stays reserved until the work has ended.
                let backend = &*self.lane.backend;
                let result = match backend.connect_inline().await {
                    Ok(None) => return InlineOutcome { call, result: None },
                    // A call whose caller has gone in the meantime is not sent, just as a batch would omit it.
                    Ok(Some(_)) if caller.is_gone() => Err(StoreError::unavailable("the call was cancelled")),
                    Ok(Some(mut session)) => send(backend, &mut session, slice::from_ref(&call)).await.remove(0),
                    Err(error) => Err(error),
                };
                InlineOutcome { call, result: Some(result) }
            })
        })
    }
}

impl<B: Backend> Drop for InlineCall<B> {
    fn drop(&mut self) {
        self.lane.state().has_inline_call = false;
    }
}
