//! A background task that ends after its owner is dropped.

use std::sync::Mutex;

use tokio::{runtime::Handle, sync::watch};

/// A task that is told to stop when this is dropped.
///
/// The task is not aborted, because a store closes a connection whose call is cancelled. A `Once` that lives for one
/// job would then cost a connection for each job.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Option<watch::Sender<()>>>);

/// Tells a task that its [`Background`] is gone. The task has to keep this for as long as it runs.
#[derive(Debug, Clone)]
pub(crate) struct Stop(watch::Receiver<()>);

impl Background {
    /// Starts the task, unless it is running. A layer may be created outside of a runtime, or outlive its first one.
    pub(crate) fn keep_running<F: Future<Output = ()> + Send + 'static>(&self, start: impl FnOnce(Stop) -> F) {
        // If the lock is taken, another request is already starting the task.
        let Ok(mut task) = self.0.try_lock() else { return };
        if task.as_ref().is_none_or(watch::Sender::is_closed)
            && let Ok(runtime) = Handle::try_current()
        {
            let (sender, receiver) = watch::channel(());
            runtime.spawn(start(Stop(receiver)));
            *task = Some(sender);
        }
    }
}

impl Stop {
    pub(crate) fn is_due(&self) -> bool {
        self.0.has_changed().is_err()
    }

    pub(crate) async fn wait(mut self) {
        let _ = self.0.changed().await;
    }
}
