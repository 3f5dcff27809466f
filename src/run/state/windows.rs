//! Keeps a window for each runtime that has calls to pace.
//!
//! A task holds its slot even while its runtime is blocked, and its timeout cannot fire then. So in a shared window,
//! one blocked worker of actix-web would stall the calls of all others.

use std::sync::{
    Arc, Mutex, PoisonError, Weak,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::runtime::{self, Handle};

use super::window::Window;

#[derive(Debug, Default)]
pub(in crate::run) struct Windows {
    /// A window ends with the last task that uses it.
    by_runtime: Mutex<Vec<(runtime::Id, Weak<Window>)>>,
    /// Saves each claim a lock while there is no window, which is nearly always.
    is_in_use: AtomicBool,
}

impl Windows {
    /// Returns the window of the caller's runtime, which the first caller opens.
    pub(in crate::run) fn open(&self) -> Arc<Window> {
        self.find_or(|| Some(Arc::default())).expect("a missing window is opened")
    }

    /// Returns the window of the caller's runtime, if a task is using it.
    pub(in crate::run) fn current(&self) -> Option<Arc<Window>> {
        if self.is_in_use.load(Relaxed) { self.find_or(|| None) } else { None }
    }

    fn find_or(&self, open: fn() -> Option<Arc<Window>>) -> Option<Arc<Window>> {
        let runtime = Handle::current().id();
        // A panic cannot leave the list in an inconsistent state.
        let mut windows = self.by_runtime.lock().unwrap_or_else(PoisonError::into_inner);
        windows.retain(|(_, window)| window.strong_count() > 0);
        let found = windows.iter().filter(|(owner, _)| *owner == runtime).find_map(|(_, window)| window.upgrade());
        let window = found.or_else(|| open().inspect(|new| windows.push((runtime, Arc::downgrade(new)))));
        self.is_in_use.store(!windows.is_empty(), Relaxed);
        window
    }
}
