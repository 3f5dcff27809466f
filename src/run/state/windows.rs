//! Keeps one [`Window`] for each runtime that has background writes to pace.
//!
//! A task holds its slot even while its runtime is blocked, and its timeout cannot fire then. So in a shared window,
//! one blocked worker of actix-web would stall the writes of all others. `lifecycle::repeats` opens the windows.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::runtime::{self, Handle};

use super::window::Window;

type WindowList = Vec<(runtime::Id, Weak<Window>)>;

/// The windows of one engine.
#[derive(Debug, Default)]
pub(in crate::run) struct Windows {
    /// The windows are held weakly, so that each ends with the last task that uses it.
    by_runtime: Mutex<WindowList>,
    /// Whether there may be a window. This saves each claim a lock while there is none, which is nearly always.
    is_in_use: AtomicBool,
}

impl Windows {
    /// Returns the window of the caller's runtime, and opens it if there is none.
    pub(in crate::run) fn open(&self) -> Arc<Window> {
        let runtime = Handle::current().id();
        let mut windows = self.lock_and_prune();
        self.is_in_use.store(true, Relaxed);
        if let Some(window) = find(&windows, runtime) {
            return window;
        }

        let window = Arc::default();
        windows.push((runtime, Arc::downgrade(&window)));
        window
    }

    /// Returns the window of the caller's runtime, if a task is using it.
    pub(in crate::run) fn current(&self) -> Option<Arc<Window>> {
        if !self.is_in_use.load(Relaxed) {
            return None;
        }

        let runtime = Handle::current().id();
        let windows = self.lock_and_prune();
        self.is_in_use.store(!windows.is_empty(), Relaxed);
        find(&windows, runtime)
    }

    /// Locks the list, and removes the windows that no task uses any more.
    fn lock_and_prune(&self) -> MutexGuard<'_, WindowList> {
        // A panic cannot leave the list in an inconsistent state.
        let mut windows = self.by_runtime.lock().unwrap_or_else(PoisonError::into_inner);
        windows.retain(|(_, window)| window.strong_count() > 0);
        windows
    }
}

fn find(windows: &WindowList, runtime: runtime::Id) -> Option<Arc<Window>> {
    windows.iter().filter(|(owner, _)| *owner == runtime).find_map(|(_, window)| window.upgrade())
}
