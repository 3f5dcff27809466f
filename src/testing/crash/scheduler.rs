//! A runtime that can be stopped after any poll of any of its tasks.
//!
//! Tokio has no stable hook for the poll of a task. But with an event interval of 1, it polls the future of `block_on`
//! between any two tasks, if that future keeps waking itself. An empty task marks the end of the queue. If it runs at
//! once, the runtime is idle, and the future lets it park so that paused time can advance.

use std::{
    future::{Future, poll_fn},
    ops::ControlFlow,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use tokio::runtime::{self, Builder, Handle};

/// How many more times each task is polled after the main future has finished. Some tasks are never idle.
const LAST_TURNS: usize = 100;

/// Runs one main future, and the tasks that it spawns.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// The runtime, and the waker of its `block_on`.
    running: OnceLock<(runtime::Id, Waker)>,
}

/// The waker of a future that the scheduler polls itself: the main future or the `LocalSet`.
struct Signal {
    is_woken: AtomicBool,
    block_on: Waker,
}

impl Scheduler {
    /// Calls `checkpoint` after each poll and each park, and drops all tasks if it breaks. Returns the output of
    /// `main`, if it has finished by then.
    pub(super) fn run<T>(
        self: &Arc<Self>,
        main: impl Future<Output = T>,
        checkpoint: impl Fn() -> ControlFlow<()>,
    ) -> Option<T> {
        // The scheduler's waker owns the runtime's handle, so a strong reference would leak both.
        let scheduler = Arc::downgrade(self);
        let runtime = Builder::new_current_thread()
            .enable_all()
            .event_interval(1)
            // A task that another thread has woken goes before the marker.
            .global_queue_interval(1)
            .on_thread_unpark(move || {
                if let Some(scheduler) = scheduler.upgrade() {
                    scheduler.interrupt();
                }
            })
            .build()
            .expect("a runtime can be started");
        let mut output = None;
        let _ = runtime.block_on(async {
            let block_on = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
            let main_signal = Signal::new(&block_on);
            let local_signal = Signal::new(&block_on);
            self.running.get_or_init(|| (Handle::current().id(), block_on));
            // actix-web calls `spawn_local`, even when a crash drops its request, so these two outlive `main`.
            let mut local_tasks = tokio::task::LocalSet::new();
            let _context = local_tasks.enter();
            // This only registers the waker, so it is no crash point.
            local_signal.poll_if_woken(Pin::new(&mut local_tasks));
            let mut main = pin!(main);
            let mut last_turns = 0;
            while last_turns < LAST_TURNS {
                if output.is_some() {
                    last_turns += 1;
                } else if let Some(poll) = main_signal.poll_if_woken(main.as_mut()) {
                    if let Poll::Ready(ready) = poll {
                        output = Some(ready);
                    }
                    checkpoint()?;
                }
                if local_signal.poll_if_woken(Pin::new(&mut local_tasks)).is_some() {
                    checkpoint()?;
                }
                let polls = self.poll_ready_tasks(&checkpoint).await?;
                let is_idle = polls == 0 && !local_signal.is_woken.load(Ordering::SeqCst);
                if is_idle && output.is_some() {
                    break;
                }
                if is_idle && !main_signal.is_woken.load(Ordering::SeqCst) {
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
        self.running.get().is_some_and(|(id, _)| Handle::try_current().is_ok_and(|runtime| runtime.id() == *id))
    }

    /// Polls each ready task once, and returns how many there were.
    async fn poll_ready_tasks(&self, checkpoint: impl Fn() -> ControlFlow<()>) -> ControlFlow<(), usize> {
        let marker = tokio::spawn(async {});
        let mut polls = 0;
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

impl Signal {
    fn new(block_on: &Waker) -> Arc<Self> {
        Arc::new(Self { is_woken: AtomicBool::new(true), block_on: block_on.clone() })
    }

    fn poll_if_woken<F: Future>(self: &Arc<Self>, future: Pin<&mut F>) -> Option<Poll<F::Output>> {
        let waker = Waker::from(Arc::clone(self));
        self.is_woken.swap(false, Ordering::SeqCst).then(|| future.poll(&mut Context::from_waker(&waker)))
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.block_on.wake_by_ref();
    }
}

/// Returns to the runtime until the next [`Scheduler::interrupt`].
async fn suspend() {
    let mut next = Poll::Pending;
    poll_fn(|_| std::mem::replace(&mut next, Poll::Ready(()))).await;
}
