//! Lets concurrent callers share one check of the database.

use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use crate::store::{StoreError, home::Home};

/// Receives the result of one check. The channel closes when that check ends.
type Pending = watch::Receiver<Option<Result<bool, StoreError>>>;

/// The check that is under way. A check outlives a caller that times out, so separate checks would pile up in an
/// outage, and then occupy the application's pool.
#[derive(Debug, Default)]
pub(super) struct SharedCheck {
    /// The first is used until the store moves to its [thread](crate::store::home), and the second one after that,
    /// because the first runtime may be blocked.
    latest: [Mutex<Option<Pending>>; 2],
}

impl SharedCheck {
    /// Waits for the check that is under way, or starts this one. A caller holds no lock while it waits, because its
    /// runtime may block.
    pub(super) async fn join(
        &self,
        home: &Home,
        check: impl Future<Output = Result<bool, StoreError>> + Send + 'static,
    ) -> Result<bool, StoreError> {
        let mut pending = self.pending(home, check);
        let result = pending.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(StoreError::unavailable("the runtime of the store's check has shut down")))
    }

    fn pending(&self, home: &Home, check: impl Future<Output = Result<bool, StoreError>> + Send + 'static) -> Pending {
        let mut latest = self.latest[usize::from(home.enter())].lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(under_way) = latest.as_ref().filter(|pending| pending.has_changed().is_ok()) {
            return under_way.clone();
        }
        let (sender, pending) = watch::channel(None);
        home.spawn(async move { drop(sender.send(Some(check.await))) });
        latest.insert(pending).clone()
    }
}
