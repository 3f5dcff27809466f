//! A background task that ends after its owner is dropped.
//!
//! A layer or a `Once` owns a [`Background`] for each of its tasks, such as the purge and the recovery scan. Every
//! guarded request asks for those two to keep running, so each starts on first use, and starts again if its runtime has
//! ended. A task gets a [`Stop`], from which it learns that its owner is gone.

use std::sync::{Arc, Mutex};

use tokio::{runtime::Handle, sync::watch};

use super::turns::{Leftover, TaskKind, Turns};

/// The handle of a background task. Dropping the handle tells the task to stop.
///
/// The task is not aborted, because a store closes a connection whose call is cancelled. A `Once` that lives for one
/// job would then cost a connection for each job.
#[derive(Debug, Default)]
pub(crate) struct Background(Mutex<Option<Owner>>);

/// The owner's side of a task that has been started.
#[derive(Debug)]
struct Owner {
    /// The channel carries no messages, and only shows each side that the other is gone. Dropping this sender stops the
    /// task, and the sender is closed once the task has dropped its [`Stop`].
    running: watch::Sender<()>,
    /// The rate limit under which the task was started, if any.
    turns: Option<Arc<Turns>>,
}

impl Background {
    /// Spawns the future that `start` returns, unless the task is running already or there is no runtime.
    ///
    /// Call this on every use, because a layer may be created outside of a runtime, or outlive its first one.
    pub(crate) fn keep_running<F: Future<Output = ()> + Send + 'static>(&self, start: impl FnOnce(Stop) -> F) {
        self.spawn_unless_running(|runtime, stop| {
            runtime.spawn(start(stop));
            None
        });
    }

    /// Spawns a task that calls the store as soon as it starts, unless it is running already or there is no runtime.
    ///
    /// If many owners are short-lived, [`Turns`] may delay the task.
    pub(crate) fn keep_running_in_turn<F>(&self, kind: TaskKind, start: impl FnOnce(Stop) -> F)
    where
        F: Future<Output = Leftover> + Send + 'static,
    {
        self.spawn_unless_running(|runtime, stop| {
            let turns = Turns::shared(runtime, kind);
            let task = Box::pin(start(stop.clone()));
            runtime.spawn(Arc::clone(&turns).run(stop, task));
            Some(turns)
        });
    }

    /// Calls `spawn` if a task is needed. That function returns the rate limit of the task that it has spawned, if any.
    fn spawn_unless_running(&self, spawn: impl FnOnce(&Handle, Stop) -> Option<Arc<Turns>>) {
        // If the lock is taken, another request is already starting the task.
        let Ok(mut owner) = self.0.try_lock() else { return };
        let is_running = owner.as_ref().is_some_and(|owner| !owner.running.is_closed());
        if is_running {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };

        let (running, receiver) = watch::channel(());
        let turns = spawn(&runtime, Stop(receiver));
        *owner = Some(Owner { running, turns });
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Some(turns) = &self.turns {
            turns.count_dropped_owner();
        }
    }
}

/// Tells a task that its [`Background`] is gone.
///
/// The task has to keep this value for as long as it runs. Otherwise it counts as ended, and a second task is started.
#[derive(Debug, Clone)]
pub(crate) struct Stop(watch::Receiver<()>);

impl Stop {
    /// Returns whether the task should stop.
    pub(crate) fn is_requested(&self) -> bool {
        // This fails once the sender is dropped.
        self.0.has_changed().is_err()
    }

    /// Waits until the task should stop.
    pub(crate) async fn wait(mut self) {
        // Nothing is ever sent, so this returns only when the sender is dropped.
        let _ = self.0.changed().await;
    }
}
