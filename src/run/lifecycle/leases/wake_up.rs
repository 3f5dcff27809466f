//! Keeps the timers of a multi-threaded Tokio runtime firing while a handler blocks one of its threads.
//!
//! The worker thread that watches timers and sockets also runs tasks. If a task blocks that thread and nothing else
//! happens, the other workers stay asleep. No timer fires then, so the task that renews the handler's ownership of its
//! idempotency key never runs. Spawning a task from outside of the runtime wakes one of the sleeping workers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use tokio::runtime::Handle;

/// Starts a thread that wakes the current runtime about every `interval`, until the returned sender is dropped.
pub(super) fn keep_awake(interval: Duration) -> Sender<()> {
    let (sender, stop_signal) = mpsc::channel();
    let runtime = Handle::current();
    let is_task_pending = Arc::<AtomicBool>::default();

    // If no thread can be started, leases are only renewed when the runtime's own timers fire.
    let _ = thread::Builder::new().name("idempotency-kick".to_owned()).spawn(move || {
        while stop_signal.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
            // At most one wake-up task is pending, because they would pile up on a blocked runtime.
            let was_task_pending = is_task_pending.swap(true, Ordering::AcqRel);
            if !was_task_pending {
                let is_task_pending = Arc::clone(&is_task_pending);
                runtime.spawn(async move { is_task_pending.store(false, Ordering::Release) });
            }
        }
    });
    sender
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_stands_still_collects_no_tasks() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _awake = runtime.block_on(async { keep_awake(Duration::from_micros(100)) });
        while runtime.metrics().global_queue_depth() == 0 {
            thread::yield_now();
        }
        thread::sleep(Duration::from_millis(20));
        assert_eq!(runtime.metrics().global_queue_depth(), 1);
    }
}
