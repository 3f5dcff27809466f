//! Keeps one [`Window`] for each Tokio runtime. A window limits how many background writes go to the store at once.
//!
//! One shared window would not do, because actix-web has a runtime for each worker. If a handler blocks its worker, the
//! writes on that runtime keep their slots in the window, and not even their timeouts fire. That would stall the writes
//! of all other workers.
//!
//! Windows are only needed after the store has failed. `lifecycle::repeats` opens one when it has a write to repeat.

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
    /// Whether there may be a window. This saves each request a lock while there is none, which is nearly always.
    ///
    /// The flag is only written under the lock. A stale read merely misses one chance to widen a window, or takes the
    /// lock in vain, so `Relaxed` is enough.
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
