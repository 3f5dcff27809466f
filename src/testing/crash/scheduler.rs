//! A runtime that can be stopped after any poll of any of its tasks.
//!
//! [`Process`](super::Process) runs each try on a new [`Scheduler`]. The scheduler calls a *checkpoint* function
//! between polls. If that function returns [`ControlFlow::Break`], it simulates a crash by dropping the runtime.
//!
//! Tokio has no stable hook for the poll of a task. But with an event interval of 1, it polls the future of `block_on`
//! between any two tasks, if that future keeps waking itself. That future is the *driver*, [`Scheduler::drive`]. It
//! polls the main future and the `LocalSet` itself, and calls the checkpoint.

use std::{
    future::poll_fn,
    ops::ControlFlow,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use tokio::{
    runtime::{self, Builder, Handle, Runtime},
    task::LocalSet,
};

/// How many more times each task is polled after the main future has finished. There has to be a limit, because some
/// tasks are never idle.
const MAX_ROUNDS_AFTER_MAIN: usize = 100;

/// Runs one main future and the tasks that it spawns, on a runtime of their own. A scheduler is used only once.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// The runtime's ID and the driver's waker, which are known once the driver has started.
    running: OnceLock<(runtime::Id, Waker)>,
}

impl Scheduler {
    /// Runs `main` and its tasks, and calls `checkpoint` after each poll and each time the runtime has parked.
    ///
    /// All tasks are dropped as soon as `checkpoint` breaks. Returns the output of `main`, if it has finished by then.
    pub(super) fn run<T>(
        self: &Arc<Self>,
        main: impl Future<Output = T>,
        checkpoint: impl Fn() -> ControlFlow<()>,
    ) -> Option<T> {
        let runtime = self.build_runtime();

        // The output also counts if the driver breaks later, because the client already has its response.
        let mut output = None;
        let _ = runtime.block_on(self.drive(main, &mut output, &checkpoint));
        output
    }

    /// Wakes the driver, so that it reaches a checkpoint before the runtime polls another task.
    pub(super) fn request_checkpoint(&self) {
        if let Some((_, driver)) = self.running.get() {
            driver.wake_by_ref();
        }
    }

    /// Returns whether the caller runs on this scheduler's runtime.
    pub(super) fn is_current_runtime(&self) -> bool {
        let Some((own_id, _)) = self.running.get() else {
            return false;
        };
        Handle::try_current().is_ok_and(|current| current.id() == *own_id)
    }

    fn build_runtime(self: &Arc<Self>) -> Runtime {
        // The driver's waker owns the runtime's handle, and the handle owns this hook. So a strong reference would form
        // a cycle, and leak the runtime's file descriptors.
        let scheduler = Arc::downgrade(self);
        let on_unpark = move || {
            if let Some(scheduler) = scheduler.upgrade() {
                scheduler.request_checkpoint();
            }
        };

        Builder::new_current_thread()
            .enable_all()
            // Return to the driver after each task.
            .event_interval(1)
            // Run a task that another thread has woken before the marker task of `poll_ready_tasks`.
            .global_queue_interval(1)
            .on_thread_unpark(on_unpark)
            .build()
            .expect("a runtime can be started")
    }

    /// Polls `main`, the local tasks and the spawned tasks in rounds, and puts the result of `main` into `output`.
    ///
    /// Returns early if `checkpoint` breaks. Otherwise, it returns after `main` has finished, once all tasks are idle
    /// or have had [`MAX_ROUNDS_AFTER_MAIN`] more rounds.
    async fn drive<T>(
        &self,
        main: impl Future<Output = T>,
        output: &mut Option<T>,
        checkpoint: &impl Fn() -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let driver = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let main_signal = WakeSignal::new(&driver);
        let local_signal = WakeSignal::new(&driver);
        self.running.get_or_init(|| (Handle::current().id(), driver));

        // actix-web calls `spawn_local` even while a crash drops its request. So the `LocalSet` and its guard are
        // declared before `main` is pinned, and are dropped after it.
        let mut local_tasks = LocalSet::new();
        let _local_context = local_tasks.enter();
        // This first poll only registers the waker, so it is no crash point.
        local_signal.poll_if_woken(Pin::new(&mut local_tasks));
        let mut main = pin!(main);

        let mut rounds_after_main = 0;
        while rounds_after_main < MAX_ROUNDS_AFTER_MAIN {
            if output.is_some() {
                rounds_after_main += 1;
            } else if let Some(poll) = main_signal.poll_if_woken(main.as_mut()) {
                if let Poll::Ready(value) = poll {
                    *output = Some(value);
                }
                checkpoint()?;
            }

            let has_polled_local_tasks = local_signal.poll_if_woken(Pin::new(&mut local_tasks)).is_some();
            if has_polled_local_tasks {
                checkpoint()?;
            }

            let polled_tasks = self.poll_ready_tasks(checkpoint).await?;

            let are_tasks_idle = polled_tasks == 0 && !local_signal.is_woken();
            if are_tasks_idle && output.is_some() {
                break;
            }
            if are_tasks_idle && !main_signal.is_woken() {
                // Everything waits for a timer or for I/O. Let the runtime park, so that paused time can advance.
                suspend_until_woken().await;
                checkpoint()?;
            }
        }
        ControlFlow::Continue(())
    }

    /// Lets the runtime poll each spawned task that is ready, with a checkpoint after each. Returns their number.
    async fn poll_ready_tasks(&self, checkpoint: &impl Fn() -> ControlFlow<()>) -> ControlFlow<(), usize> {
        // An empty task marks the end of the runtime's queue. Once it has run, so has every task that was ready.
        let marker = tokio::spawn(async {});

        let mut polled_tasks = 0;
        loop {
            // The runtime polls one task, and then returns to the driver.
            self.request_checkpoint();
            suspend_until_woken().await;
            if marker.is_finished() {
                return ControlFlow::Continue(polled_tasks);
            }

            polled_tasks += 1;
            checkpoint()?;
        }
    }
}

/// Returns control to the runtime until something wakes the driver. Unlike `yield_now`, this does not wake the driver.
async fn suspend_until_woken() {
    let mut has_suspended = false;
    poll_fn(|_| {
        if has_suspended {
            return Poll::Ready(());
        }
        has_suspended = true;
        Poll::Pending
    })
    .await;
}

/// The waker of a future that the driver polls itself: the main future or the `LocalSet`.
///
/// The driver is woken far more often than these futures are. The signal lets it poll them only when they have been
/// woken, because each further poll would be another crash point.
struct WakeSignal {
    is_woken: AtomicBool,
    driver: Waker,
}

impl WakeSignal {
    /// Creates a signal that starts as woken, so that its future gets a first poll.
    fn new(driver: &Waker) -> Arc<Self> {
        Arc::new(Self { is_woken: AtomicBool::new(true), driver: driver.clone() })
    }

    fn is_woken(&self) -> bool {
        self.is_woken.load(Ordering::SeqCst)
    }

    /// Polls the future with this signal as its waker. Returns `None`, without a poll, if it has not been woken.
    fn poll_if_woken<F: Future>(self: &Arc<Self>, future: Pin<&mut F>) -> Option<Poll<F::Output>> {
        let was_woken = self.is_woken.swap(false, Ordering::SeqCst);
        if !was_woken {
            return None;
        }

        let waker = Waker::from(Arc::clone(self));
        Some(future.poll(&mut Context::from_waker(&waker)))
    }
}

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.driver.wake_by_ref();
    }
}
