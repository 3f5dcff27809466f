//! What a store tells the engine about the transaction of a run.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use http::Extensions;

tokio::task_local! {
    /// The transaction of the run that is being polled, and the mark of its innermost step.
    static POLLED: (TransactionMonitor, Option<Arc<AtomicBool>>);
}

/// Tells the engine how the work uses its transaction. You need it only to write a
/// [`TransactionalStore`](super::TransactionalStore).
///
/// A [step](crate::Attempt::step) that used the transaction counts only if the transaction commits. So get the monitor
/// in `prepare`, and call [`record_use`](Self::record_use) whenever the work may write. Clones are the same monitor.
#[derive(Debug, Clone, Default)]
pub struct TransactionMonitor(Arc<Activity>);

#[derive(Debug, Default)]
struct Activity {
    /// Uses in spawned tasks, which any running step may have spawned.
    stray_uses: AtomicUsize,
    has_failed: AtomicBool,
    has_write_lock: AtomicBool,
}

impl TransactionMonitor {
    /// Returns the monitor for the extensions that [`prepare`](super::TransactionalStore::prepare) gets.
    pub fn of(extensions: &mut Extensions) -> Self {
        extensions.get_or_insert_default::<Self>().clone()
    }

    /// Reports that the calling code uses the transaction.
    pub fn record_use(&self) {
        match POLLED.try_with(Clone::clone) {
            Ok((monitor, step)) if Arc::ptr_eq(&monitor.0, &self.0) => {
                if let Some(step) = step {
                    step.store(true, SeqCst);
                }
            }
            _ => drop(self.0.stray_uses.fetch_add(1, SeqCst)),
        }
    }

    /// Reports whether the transaction could not begin or has lost its connection. While that is so, an error response
    /// of the handler is not stored.
    pub fn set_failed(&self, has_failed: bool) {
        self.0.has_failed.store(has_failed, SeqCst);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.0.has_failed.load(SeqCst)
    }

    /// Reports whether the transaction keeps all other connections from writing.
    #[cfg(any(feature = "mysql", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn set_write_lock(&self, is_held: bool) {
        self.0.has_write_lock.store(is_held, SeqCst);
    }

    pub(crate) fn has_write_lock(&self) -> bool {
        self.0.has_write_lock.load(SeqCst)
    }

    /// Polls the work of the run. What it uses outside of its steps belongs to no step.
    pub(crate) fn poll_run<T>(&self, poll: impl FnOnce() -> T) -> T {
        POLLED.sync_scope((self.clone(), None), poll)
    }

    /// Awaits the work of a step. Also returns whether it has used the transaction.
    pub(crate) async fn watch_step<T>(&self, work: impl Future<Output = T>) -> (T, bool) {
        let (mark, stray_uses) = (Arc::new(AtomicBool::new(false)), self.0.stray_uses.load(SeqCst));
        let (mut work, mut is_used) = (pin!(work), false);
        let output = poll_fn(|cx| {
            let poll = POLLED.sync_scope((self.clone(), Some(Arc::clone(&mark))), || work.as_mut().poll(cx));
            if mark.swap(false, SeqCst) {
                is_used = true;
                // So has a step around this one, even if this one is dropped later.
                self.record_use();
            }
            poll
        })
        .await;
        (output, is_used || self.0.stray_uses.load(SeqCst) != stray_uses)
    }
}
