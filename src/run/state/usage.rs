//! Tells a layer's background tasks whether they may slow down, so that an idle layer hardly calls its store.
//!
//! | task | what it does | it backs off |
//! | --- | --- | --- |
//! | purge | deletes expired records | while [`Usage::requests`] does not change and nothing expires |
//! | recovery scan | finds work that a crash has left half done | until [`Usage::require_scan`] is called |
//!
//! Work can only be half done if the handler has *steps*, which are recorded side effects such as a charge. Many
//! handlers have none, so the scan backs off until the first sign of a step, unless the layer's options already
//! announce such work.
//!
//! Layers can be nested, and a step in one of them can leave work for the scan of another. So one [`Usage`] can
//! *follow* another, and then needs its scan as soon as that *leader* does.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use tokio::sync::Notify;

/// What the background tasks of a layer know about its traffic.
#[derive(Debug, Default)]
pub(in crate::run) struct Usage {
    /// Only shows whether there is traffic, and guards no other data, so `Relaxed` is enough.
    requests: AtomicUsize,
    /// Once set, this is never cleared.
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
        // The list is cloned, so that no lock is held during the recursion. The check above ends any cycle of
        // followers.
        let followers = self.lock_followers().clone();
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
        let mut followers = leader.lock_followers();
        // This is called again and again, so remove this layer's previous entry, and those of dropped layers.
        followers.retain(|follower| follower.strong_count() > 0 && !follower.ptr_eq(&this));
        followers.push(this);
        drop(followers);

        // The leader tells its followers only once, and may already have done so.
        if leader.needs_scan() {
            self.require_scan();
        }
    }

    fn lock_followers(&self) -> MutexGuard<'_, Vec<Weak<Self>>> {
        // No code of the user runs under the lock, so a panic cannot leave the list inconsistent.
        self.followers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
