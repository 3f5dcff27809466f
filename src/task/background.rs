//! A background task that ends after its owner is dropped.

use std::sync::{Arc, Mutex};

use tokio::{runtime::Handle, sync::watch};

use super::turns::{Chore, Left, Turns};

/// A task that is told to stop when this is dropped.
///
/// The task is not aborted, because a store closes a connection whose call is cancelled. A `Once` that lives for one
/// job would then cost a connection for each job.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Option<Owner>>);

#[derive(Debug)]
struct Owner {
    running: watch::Sender<()>,
    turns: Option<Arc<Turns>>,
}

/// Tells a task that its [`Background`] is gone. The task has to keep this for as long as it runs.
#[derive(Debug, Clone)]
pub(crate) struct Stop(watch::Receiver<()>);

impl Background {
    /// Starts the task, unless it is running. A layer may be created outside of a runtime, or outlive its first one.
    pub(crate) fn keep_running<F: Future<Output = ()> + Send + 'static>(&self, start: impl FnOnce(Stop) -> F) {
        self.spawn(|runtime, stop| {
            runtime.spawn(start(stop));
            None
        });
    }

    /// The same for a task that calls the store as soon as it starts, and so may have to wait for its [turn](Turns).
    pub(crate) fn keep_running_in_turn<F>(&self, chore: Chore, start: impl FnOnce(Stop) -> F)
    where
        F: Future<Output = Left> + Send + 'static,
    {
        self.spawn(|runtime, stop| {
            let turns = Turns::of(runtime, chore);
            runtime.spawn(Arc::clone(&turns).run(stop.clone(), Box::pin(start(stop))));
            Some(turns)
        });
    }

    fn spawn(&self, spawn: impl FnOnce(&Handle, Stop) -> Option<Arc<Turns>>) {
        // If the lock is taken, another request is already starting the task.
        let Ok(mut owner) = self.0.try_lock() else { return };
        if owner.as_ref().is_none_or(|owner| owner.running.is_closed())
            && let Ok(runtime) = Handle::try_current()
        {
            let (running, receiver) = watch::channel(());
            *owner = Some(Owner { running, turns: spawn(&runtime, Stop(receiver)) });
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.turns.as_deref().inspect(|turns| turns.count_drop());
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
