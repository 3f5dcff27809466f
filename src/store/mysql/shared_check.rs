//! Lets concurrent callers share one yes-or-no query to the database.
//!
//! `receipts` uses this to ask whether the database user may read the receipts table, which each release of a key needs
//! to know. The query runs in its own task, and so outlives a caller that times out. If each caller started one, the
//! queries would pile up during an outage, and then occupy the application's pool. So a caller joins the query that is
//! running. A result is not cached: the next caller after it starts a new query.
//!
//! There is one exception. A store starts on the Tokio runtime that first calls it. Once a second runtime calls, as
//! with the workers of actix-web, the store *moves* to a dedicated thread for good. [`Home`] tracks that. A query from
//! before the move runs on the first runtime, which may be blocked, so later callers do not join it.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use crate::store::{StoreError, home::Home};

type CheckResult = Result<bool, StoreError>;

/// Receives the result of one check. The channel closes when that check ends.
type ResultReceiver = watch::Receiver<Option<CheckResult>>;

/// A check that runs only once at a time, and gives its result to all callers that wait for it.
#[derive(Debug, Default)]
pub(super) struct SharedCheck {
    /// The latest check that was started before the store moved.
    before_move: Mutex<Option<ResultReceiver>>,
    /// The latest check that was started since the store moved.
    after_move: Mutex<Option<ResultReceiver>>,
}

impl SharedCheck {
    /// Waits for the check that is running, or starts `check` if none is.
    pub(super) async fn join_or_start(
        &self,
        home: &Home,
        check: impl Future<Output = CheckResult> + Send + 'static,
    ) -> CheckResult {
        // `subscribe` releases its lock before this waits. Otherwise a caller whose runtime blocks would stall the
        // rest.
        let mut receiver = self.subscribe(home, check);
        match receiver.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(result)) => result.clone(),
            Ok(None) | Err(_) => Err(StoreError::unavailable("the runtime of the store's check has shut down")),
        }
    }

    /// Returns a receiver for the running check, after starting `check` if none was running.
    fn subscribe(&self, home: &Home, check: impl Future<Output = CheckResult> + Send + 'static) -> ResultReceiver {
        // This call also moves the store if the caller is on a second runtime.
        let has_moved = home.register_caller();
        let latest = if has_moved { &self.after_move } else { &self.before_move };
        let mut latest = latest.lock().unwrap_or_else(PoisonError::into_inner);

        if let Some(receiver) = latest.as_ref() {
            // The task drops the sender when it ends, and `has_changed` fails from then on.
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
