//! Detects a handler that waits for a transaction which it is holding itself.
//!
//! A handler gets access to its database transaction from `start`, as a guard. Only one guard exists at a time:
//!
//! ```text
//! let first = transaction.start().await?;
//! let second = transaction.start().await?;   // waits for `first` forever
//! ```
//!
//! Waiting is not always wrong, because `first` may belong to another branch of a `join!`, which will drop it later.
//! The difference is whether the handler is also waiting for anything else. Only the code that polls the handler, the
//! *supervisor* in `run/lifecycle/supervision.rs`, can find that out: it polls once more with a test waker, and sees
//! whether anything clones or wakes that waker.
//!
//! This file is the side of the waiting `start` call. The two sides talk through a shared [`Stall`].

use std::{future::poll_fn, task::Poll};

use super::TransactionMonitor;

/// The state of the check. The waiting call sets `Asked`, and the supervisor then sets `Testing` and `Answered`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Stall {
    /// No call has requested a check.
    #[default]
    NotAsked,
    /// A call has requested a check, which the supervisor runs after its current poll of the handler.
    Asked,
    /// The supervisor is polling the handler to see whether anything else could wake it.
    Testing,
    /// The check has ended. The handler is deadlocked if nothing else could wake it.
    Answered { is_deadlocked: bool },
}

impl TransactionMonitor {
    /// The error message for a `start` call that would deadlock.
    pub(crate) const DEADLOCK_MESSAGE: &str = "`start` was called while the guard of an earlier `start` still exists, \
        so it would deadlock. Commit that guard first, or pass it to the code that needs it";

    /// Returns `true` if the handler is waiting only for this call, and will therefore never drop an earlier guard.
    ///
    /// The future is normally polled three times:
    ///
    /// 1. It requests the [check](Stall), and wakes its task.
    /// 2. It stays pending while the supervisor polls the handler with a test waker.
    /// 3. It reads the supervisor's answer.
    pub(crate) async fn is_deadlocked(&self) -> bool {
        let mut own_waker = None;
        poll_fn(|cx| {
            let mut activity = self.activity();
            let has_asked = own_waker.is_some();
            match activity.stall {
                // An answer from before this call's request belongs to an earlier check.
                Stall::NotAsked | Stall::Answered { .. } if !has_asked => activity.stall = Stall::Asked,
                // This is the poll with the test waker, so the answer comes with the next one.
                Stall::Testing if has_asked => {}
                Stall::Answered { is_deadlocked } => return Poll::Ready(is_deadlocked),
                // If the supervisor has not replied, the caller is a spawned task, which the supervisor does not poll.
                Stall::NotAsked | Stall::Asked | Stall::Testing => return Poll::Ready(false),
            }

            // Only the waker of the first poll is used. If the test waker were cloned or woken here, the supervisor
            // would conclude that the handler is also waiting for something else.
            let waker = own_waker.get_or_insert_with(|| cx.waker().clone());
            waker.wake_by_ref();
            Poll::Pending
        })
        .await
    }
}
