//! Records how a layer and its clones are used, which decides whether their background tasks may back off.
//!
//! An idle layer should hardly call its store. So the purge backs off while no requests arrive, and the
//! [recovery scan](../../../ARCHITECTURE.md#glossary) backs off until something shows that there may be partially
//! completed work. Claims and steps report to [`Usage`], and the two tasks read it.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use tokio::sync::Notify;

/// What the background tasks of a layer know about its traffic.
#[derive(Debug, Default)]
pub(in crate::run) struct Usage {
    requests: AtomicUsize,
    needs_scan: AtomicBool,
    /// Wakes the recovery scan, because it is needed from now on, or a record that it has passed over may be due.
    pub(in crate::run) has_news: Notify,
    /// The other layers that need their scan as soon as this one does, because its runs have passed through them.
    followers: Mutex<Vec<Weak<Self>>>,
}

impl Usage {
    pub(in crate::run) fn count_request(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many callers have tried to claim a key so far.
    pub(in crate::run) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Ends the backoff of the recovery scan for good, because partially completed work is to be expected.
    pub(in crate::run) fn require_scan(&self) {
        // Every step calls this, so the usual case only reads the flag.
        if self.needs_scan() {
            return;
        }
        let was_required = self.needs_scan.swap(true, Ordering::SeqCst);
        if was_required {
            return;
        }

        self.has_news.notify_waiters();
        let followers = self.followers().clone();
        for follower in followers.iter().filter_map(Weak::upgrade) {
            follower.require_scan();
        }
    }

    /// Returns whether the recovery scan must no longer back off.
    pub(in crate::run) fn needs_scan(&self) -> bool {
        self.needs_scan.load(Ordering::SeqCst)
    }

    /// Requires this layer's scan as soon as the `leader` requires its own.
    pub(in crate::run) fn follow(self: &Arc<Self>, leader: &Self) {
        let this = Arc::downgrade(self);
        let mut followers = leader.followers();
        followers.retain(|follower| follower.strong_count() > 0 && !follower.ptr_eq(&this));
        followers.push(this);
        drop(followers);

        // The leader tells its followers only once, and may already have done so.
        if leader.needs_scan() {
            self.require_scan();
        }
    }

    fn followers(&self) -> MutexGuard<'_, Vec<Weak<Self>>> {
        // No code of the user runs under the lock, so a panic cannot leave the list inconsistent.
        self.followers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
