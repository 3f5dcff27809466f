//! A background task that is aborted when its owner is dropped.

use std::sync::{Mutex, PoisonError};

use tokio::{runtime::Handle, task::AbortHandle};

/// A task that ends when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Option<AbortHandle>>);

impl Background {
    /// Starts the task, unless it is running. A layer may be created outside of a runtime, or outlive its first one.
    pub(crate) fn keep_running<F: Future<Output = ()> + Send + 'static>(&self, start: impl FnOnce() -> F) {
        // If the lock is taken, another request is already starting the task.
        let Ok(mut task) = self.0.try_lock() else { return };
        if task.as_ref().is_none_or(AbortHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            *task = Some(runtime.spawn(start()).abort_handle());
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        if let Some(task) = self.0.get_mut().unwrap_or_else(PoisonError::into_inner) {
            task.abort();
        }
    }
}
