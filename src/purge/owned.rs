//! The purge of the recommended set-up, which ends with its layer.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::{runtime::Handle, sync::watch, task::AbortHandle};

use super::{Purge, PurgeStatus};
use crate::store::Store;

/// A purge in the background that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct OwnedPurge {
    purge: Purge,
    task: Mutex<Option<AbortHandle>>,
}

impl OwnedPurge {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { purge: Purge::new(store), task: Mutex::default() }
    }

    /// Starts the task, unless it is running. A layer may be created outside of a runtime, or outlive its first one.
    pub(crate) fn keep_running(&self) {
        // If it is locked, another request is doing this.
        let Ok(mut task) = self.task.try_lock() else { return };
        if task.as_ref().is_none_or(AbortHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            let purge = self.purge.clone().go_on(watch::Sender::new(PurgeStatus::default()), Arc::default());
            *task = Some(runtime.spawn(purge).abort_handle());
        }
    }
}

impl Drop for OwnedPurge {
    fn drop(&mut self) {
        if let Some(task) = self.task.get_mut().unwrap_or_else(PoisonError::into_inner) {
            task.abort();
        }
    }
}
