//! A runtime that can be stopped after any poll of any of its tasks.
//!
//! Tokio has no stable hook for the poll of a task. But with an event interval of 1, it polls the future of `block_on`
//! between any two tasks, if that future keeps waking itself. An empty task marks the end of the queue. If it runs at
//! once, the runtime is idle, and the future lets it park so that paused time can advance.

use std::{
    future::{Future, poll_fn},
    ops::ControlFlow,
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use tokio::runtime::{Builder, Handle};

use crate::task::RuntimeId;

/// How many more times each task is polled after the main future has finished. Some tasks are never idle.
const LAST_TURNS: usize = 100;

/// Runs one main future, and the tasks that it spawns.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// The runtime, and the waker of its `block_on`.
    running: OnceLock<(RuntimeId, Waker)>,
    is_main_waiting: AtomicBool,
}

impl Scheduler {
    /// Calls `checkpoint` after each poll and each park, and drops all tasks if it breaks. Returns the output of
    /// `main`, if it has finished by then.
    pub(super) fn run<T>(
        self: &Arc<Self>,
        main: impl Future<Output = T>,
        checkpoint: impl Fn() -> ControlFlow<()>,
    ) -> Option<T> {
        let (scheduler, waker) = (Arc::clone(self), Waker::from(Arc::clone(self)));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .event_interval(1)
            // A task that another thread has woken goes before the marker.
            .global_queue_interval(1)
            .on_thread_unpark(move || scheduler.interrupt())
            .build()
            .expect("a runtime can be started");
        let mut output = None;
        let _ = runtime.block_on(async {
            poll_fn(|cx| Poll::Ready(self.running.get_or_init(|| (RuntimeId::current(), cx.waker().clone())))).await;
            let (mut main, mut last_turns) = (pin!(main), 0);
            while last_turns < LAST_TURNS {
                if output.is_some() {
                    last_turns += 1;
                } else if !self.is_main_waiting.swap(true, Ordering::SeqCst) {
                    if let Poll::Ready(ready) = main.as_mut().poll(&mut Context::from_waker(&waker)) {
                        output = Some(ready);
                    }
                    checkpoint()?;
                }
                let is_idle = self.poll_ready_tasks(&checkpoint).await? == 0;
                if is_idle && output.is_some() {
                    break;
                }
                if is_idle && self.is_main_waiting.load(Ordering::SeqCst) {
                    suspend().await;
                    checkpoint()?;
                }
            }
            ControlFlow::Continue(())
        });
        output
    }

    /// Asks for a checkpoint before the next task is polled.
    pub(super) fn interrupt(&self) {
        if let Some((_, waker)) = self.running.get() {
            waker.wake_by_ref();
        }
    }

    /// Returns whether the caller is on this runtime.
    pub(super) fn is_current(&self) -> bool {
        self.running.get().is_some_and(|(id, _)| Handle::try_current().is_ok() && RuntimeId::current() == *id)
    }

    /// Polls each ready task once, and returns how many there were.
    async fn poll_ready_tasks(&self, checkpoint: impl Fn() -> ControlFlow<()>) -> ControlFlow<(), usize> {
        let (marker, mut polls) = (tokio::spawn(async {}), 0);
        loop {
            self.interrupt();
            suspend().await;
            if marker.is_finished() {
                return ControlFlow::Continue(polls);
            }
            polls += 1;
            checkpoint()?;
        }
    }
}

/// Wakes the main future.
impl Wake for Scheduler {
    fn wake(self: Arc<Self>) {
        self.is_main_waiting.store(false, Ordering::SeqCst);
        self.interrupt();
    }
}

/// Returns to the runtime until the next [`Scheduler::interrupt`].
async fn suspend() {
    let mut next = Poll::Pending;
    poll_fn(|_| std::mem::replace(&mut next, Poll::Ready(()))).await;
}
