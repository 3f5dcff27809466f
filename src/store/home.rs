//! Where a store works: on the runtime of its callers, or on a separate thread if they have several.
//!
//! A task runs only on its own runtime, and a socket is served only by the runtime that has opened it. So if runtimes
//! shared batches and connections, one that blocks or ends would stall the others. That is how the workers of actix-web
//! run. As soon as a store is called from a second runtime, it therefore moves for good to a thread that runs no handler.
//! It starts there with new queues and connections, because the first runtime may be blocked already.
//!
//! A program with one runtime never pays for the change of threads.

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
    runtime::{Builder, Handle},
    task::{JoinHandle, JoinSet},
};

use super::StoreError;
use crate::task::RuntimeId;

/// Knows whether a store has moved.
#[derive(Debug)]
pub(crate) struct Home {
    first: OnceLock<Option<RuntimeId>>,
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
    /// Notes the runtime of a caller, and returns whether the store has moved.
    pub(crate) fn enter(&self) -> bool {
        if !self.has_moved()
            && let Ok(runtime) = Handle::try_current()
        {
            let caller = RuntimeId::of(&runtime);
            if *self.first.get_or_init(|| caller) != caller {
                self.has_moved.store(true, Ordering::Relaxed);
            }
        }
        self.has_moved()
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.has_moved.load(Ordering::Relaxed)
    }

    /// Notes the runtime of a caller, and returns the thread if the store has moved there.
    pub(crate) fn thread(&self) -> Option<StoreThread> {
        self.enter().then(StoreThread::get)
    }

    /// Starts a task where the store works.
    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.thread().map_or_else(Handle::current, |thread| thread.0).spawn(work)
    }

    /// Awaits work where the store works. If this is dropped, so is the work.
    // Boxed, or the compiler would prove for each caller anew that the work is `Send`.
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
    /// Starts the thread on first use. If that fails, the caller's runtime stands in until the next call.
    pub(crate) fn get() -> Self {
        // With the ID of its process, because a fork does not copy threads.
        static THREAD: Mutex<Option<(u32, Handle)>> = Mutex::new(None);
        let process = process::id();
        let mut thread = THREAD.lock().unwrap_or_else(PoisonError::into_inner);
        if thread.as_ref().is_none_or(|(owner, _)| *owner != process) {
            // Not dropped, because the parent process shares its file descriptors.
            std::mem::forget(std::mem::replace(&mut *thread, start().map(|runtime| (process, runtime))));
        }
        Self(thread.as_ref().map_or_else(Handle::current, |(_, runtime)| runtime.clone()))
    }

    /// Awaits work on the thread. If this is dropped, so is the work.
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
