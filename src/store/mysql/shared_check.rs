//! Lets concurrent callers share one check of the database.
//!
//! `receipts` checks in this way whether the store may read the receipts table, which each release needs to know. A
//! check runs in its own task, and outlives a caller that times out. Separate checks would therefore pile up in an
//! outage, and then occupy the application's pool.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use crate::store::{StoreError, home::Home};

type CheckResult = Result<bool, StoreError>;

/// Receives the result of one check. The channel closes when that check ends.
type ResultReceiver = watch::Receiver<Option<CheckResult>>;

/// A check that runs only once at a time, and gives its result to all callers that wait for it.
#[derive(Debug, Default)]
pub(super) struct SharedCheck {
    /// The latest check that was started before the store moved to its [thread](crate::store::home).
    before_move: Mutex<Option<ResultReceiver>>,
    /// The latest check since that move. Callers do not join an earlier check, because its runtime may be blocked.
    after_move: Mutex<Option<ResultReceiver>>,
}

impl SharedCheck {
    /// Waits for the check that is running, or starts `check` if none is.
    pub(super) async fn join_or_start(
        &self,
        home: &Home,
        check: impl Future<Output = CheckResult> + Send + 'static,
    ) -> CheckResult {
        // A caller holds no lock while it waits, because its runtime may block.
        let mut receiver = self.subscribe(home, check);
        match receiver.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(result)) => result.clone(),
            Ok(None) | Err(_) => Err(StoreError::unavailable("the runtime of the store's check has shut down")),
        }
    }

    /// Returns a receiver for the running check, after starting `check` if none was running.
    fn subscribe(&self, home: &Home, check: impl Future<Output = CheckResult> + Send + 'static) -> ResultReceiver {
        let has_moved = home.note_caller();
        let latest = if has_moved { &self.after_move } else { &self.before_move };
        let mut latest = latest.lock().unwrap_or_else(PoisonError::into_inner);

        if let Some(receiver) = latest.as_ref() {
            // `has_changed` fails once the channel has closed.
            let is_running = receiver.has_changed().is_ok();
            if is_running {
                return receiver.clone();
            }
        }

        let (sender, receiver) = watch::channel(None);
        home.spawn(async move {
            let result = check.await;
            // The store and all callers may be gone.
            let _ = sender.send(Some(result));
        });
        *latest = Some(receiver.clone());
        receiver
    }
}
