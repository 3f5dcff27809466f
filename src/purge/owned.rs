//! The purge of the recommended set-up, which ends with its layer.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Purge, PurgeStatus};
use crate::{store::Store, task::Background};

/// A purge in the background that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct OwnedPurge {
    purge: Purge,
    task: Background,
}

impl OwnedPurge {
    pub(crate) fn new(store: Arc<dyn Store>) -> Self {
        Self { purge: Purge::new(store), task: Background::default() }
    }

    pub(crate) fn keep_running(&self) {
        self.task.keep_running(|| self.purge.clone().go_on(watch::Sender::new(PurgeStatus::default()), Arc::default()));
    }
}
