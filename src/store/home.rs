//! Moves a store's work to a dedicated thread if several Tokio runtimes call it.
//!
//! actix-web has one runtime per worker, and all workers share one store. Suppose that worker A has opened the store's
//! database connection, and then a handler blocks that worker. A socket is driven only by the runtime that opened it,
//! so the store calls of all other workers would stall too. The same happens if A shuts down.
//!
//! Each SQL or Redis store therefore has a [`Home`], which remembers the first runtime that calls the store. As soon as
//! a second runtime calls, the store *moves*: from then on, it works on the [`StoreThread`], which runs no handlers.
//! The store starts there with new queues and connections, because the first runtime may already be blocked. A program
//! with one runtime never switches threads.
//!
//! Every method of `Home` except `has_moved` registers the caller's runtime, and so can cause the move.

use std::{
    future::pending,
    mem, process,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread,
};

use futures_util::future::BoxFuture;
use tokio::{
    runtime::{self, Builder, Handle},
    task::{JoinHandle, JoinSet},
};

use super::StoreError;

/// Tracks where a store does its work: on the first runtime that has called it, or on the [`StoreThread`].
#[derive(Debug)]
pub(crate) struct Home {
    first_runtime: OnceLock<runtime::Id>,
    /// Whether a second runtime has called the store. This is never reset. `Relaxed` suffices, because the flag
    /// publishes no other data.
    has_moved: AtomicBool,
}

/// A handle to the runtime of the one thread that all stores of this process move to.
pub(crate) struct StoreThread(pub(crate) Handle);

/// The store thread that a process has started.
struct StartedThread {
    /// A fork copies this value but not the thread, so a child process has to start its own.
    process_id: u32,
    runtime: Handle,
}

/// Counts the current runtime, if there is one, as the first.
impl Default for Home {
    fn default() -> Self {
        let home = Self { first_runtime: OnceLock::new(), has_moved: AtomicBool::new(false) };
        home.register_caller();
        home
    }
}

impl Home {
    /// Registers the caller's runtime, and **moves the store** if that is not the first one. Returns whether the store
    /// has moved, now or earlier. A caller outside of any runtime changes nothing.
    pub(crate) fn register_caller(&self) -> bool {
        if self.has_moved() {
            return true;
        }

        if let Ok(runtime) = Handle::try_current() {
            let current = runtime.id();
            let first = *self.first_runtime.get_or_init(|| current);
            if current != first {
                self.has_moved.store(true, Ordering::Relaxed);
            }
        }
        self.has_moved()
    }

    /// Returns whether the store has moved, without recording the caller's runtime.
    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.load(Ordering::Relaxed)
    }

    /// Registers the caller's runtime, which may move the store. If the store has moved, returns the store thread, and
    /// **starts it** if necessary. `None` means that the work stays on the caller's runtime.
    pub(crate) fn enter_store_thread(&self) -> Option<StoreThread> {
        let has_moved = self.register_caller();
        if !has_moved {
            return None;
        }
        Some(StoreThread::get_or_start())
    }

    /// Spawns a task on the runtime that the store currently uses.
    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        let runtime = match self.enter_store_thread() {
            Some(StoreThread(runtime)) => runtime,
            None => Handle::current(),
        };
        runtime.spawn(work)
    }

    /// Runs `work` on the runtime that the store currently uses. Dropping the returned future cancels the work.
    // Boxed, so that the compiler does not have to prove for every caller that the work is `Send`.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, StoreError>> {
        Box::pin(async move {
            match self.enter_store_thread() {
                Some(thread) => thread.run(work).await,
                None => work.await,
            }
        })
    }
}

impl StoreThread {
    /// Returns the store thread, and starts it on first use.
    ///
    /// If the thread cannot be started, the caller's runtime takes its place, and the next call tries again.
    pub(crate) fn get_or_start() -> Self {
        static STARTED: Mutex<Option<StartedThread>> = Mutex::new(None);

        let process_id = process::id();
        let mut started = STARTED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(thread) = started.as_ref()
            && thread.process_id == process_id
        {
            return Self(thread.runtime.clone());
        }

        // A runtime that was inherited in a fork must not be dropped, because the parent shares its file descriptors.
        mem::forget(started.take());

        let Some(runtime) = start_thread() else { return Self(Handle::current()) };
        *started = Some(StartedThread { process_id, runtime: runtime.clone() });
        Self(runtime)
    }

    /// Runs `work` on the store thread. Dropping the returned future cancels the work.
    pub(crate) fn run<T, F>(self, work: F) -> impl Future<Output = Result<T, StoreError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.0);
        async move {
            let joined = task.join_next().await.expect("the set has a task");
            joined.map_err(StoreError::unavailable)?
        }
    }
}

/// Starts a thread with a runtime that never stops. Returns `None` if the thread or its runtime cannot be created.
fn start_thread() -> Option<Handle> {
    let (sender, receiver) = mpsc::channel();
    let spawned = thread::Builder::new().name("idempotency-store".to_owned()).spawn(move || {
        // Returning early drops the sender, which reports the failure.
        let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return };
        let _ = sender.send(runtime.handle().clone());
        runtime.block_on(pending::<()>());
    });
    if spawned.is_err() {
        return None;
    }
    receiver.recv().ok()
}
