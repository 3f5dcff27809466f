//! Moves a store's work to a dedicated thread if several runtimes call it.
//!
//! A task runs only on its own runtime, and a socket is driven only by the runtime that opened it. If runtimes shared
//! batches and connections, a runtime that blocks or shuts down would stall the others. This matters for actix-web,
//! which has one runtime per worker. So as soon as a second runtime calls a store, the store moves permanently to a
//! thread that runs no handlers. It starts there with new queues and connections, because the first runtime may already
//! be blocked.
//!
//! A program with one runtime never pays for switching threads.

use std::{
    future::pending,
    process,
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

/// Tracks whether a store has moved to the store thread.
#[derive(Debug)]
pub(crate) struct Home {
    first: OnceLock<runtime::Id>,
    has_moved: AtomicBool,
}

/// The runtime of the thread that all stores of this process move to.
pub(crate) struct StoreThread(pub(crate) Handle);

/// Counts the current runtime, if there is one, as the first.
impl Default for Home {
    fn default() -> Self {
        let home = Self { first: OnceLock::new(), has_moved: AtomicBool::new(false) };
        home.enter();
        home
    }
}

impl Home {
    /// Records the caller's runtime, and returns whether the store has moved.
    pub(crate) fn enter(&self) -> bool {
        if !self.has_moved()
            && let Ok(runtime) = Handle::try_current()
        {
            let caller = runtime.id();
            if *self.first.get_or_init(|| caller) != caller {
                self.has_moved.store(true, Ordering::Relaxed);
            }
        }
        self.has_moved()
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.load(Ordering::Relaxed)
    }

    /// Records the caller's runtime, and returns the store thread if the store has moved there.
    pub(crate) fn thread(&self) -> Option<StoreThread> {
        self.enter().then(StoreThread::get)
    }

    /// Spawns a task on the runtime that the store currently uses.
    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.thread().map_or_else(Handle::current, |thread| thread.0).spawn(work)
    }

    /// Runs `work` on the runtime that the store currently uses. Dropping the returned future cancels the work.
    // Boxed, so that the compiler does not have to prove for every caller that the work is `Send`.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, StoreError>> {
        Box::pin(async move {
            match self.thread() {
                Some(thread) => thread.run(work).await,
                None => work.await,
            }
        })
    }
}

impl StoreThread {
    /// Returns the thread, and starts it on first use. If that fails, the caller's runtime is used until the next call.
    pub(crate) fn get() -> Self {
        // The process ID is stored too, because a fork does not copy threads.
        static THREAD: Mutex<Option<(u32, Handle)>> = Mutex::new(None);
        let process = process::id();
        let mut thread = THREAD.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.as_ref().is_none_or(|(owner, _)| *owner != process) {
            // Not dropped, because the parent process shares its file descriptors.
            std::mem::forget(std::mem::replace(&mut *thread, start().map(|runtime| (process, runtime))));
        }
        Self(thread.as_ref().map_or_else(Handle::current, |(_, runtime)| runtime.clone()))
    }

    /// Runs `work` on the thread. Dropping the returned future cancels the work.
    pub(crate) fn run<T, F>(self, work: F) -> impl Future<Output = Result<T, StoreError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.0);
        async move { task.join_next().await.expect("the set has a task").map_err(StoreError::unavailable)? }
    }
}

fn start() -> Option<Handle> {
    let (started, handle) = mpsc::channel();
    let serve = move || {
        if let Ok(runtime) = Builder::new_current_thread().enable_all().build() {
            let _ = started.send(runtime.handle().clone());
            runtime.block_on(pending::<()>());
        }
    };
    thread::Builder::new().name("idempotency-store".to_owned()).spawn(serve).ok()?;
    handle.recv().ok()
}
