//! The layers and `Once`s that share one background scan for crashed requests.
//!
//! An application often configures one layer, and derives others from it: one with a longer retention for payments,
//! say, and one with a *recovery function* that finishes crashed orders. They share a store and a scan. Each of them is
//! a *target* of that scan, and has an *engine* with its own options (a [`Policy`]).
//!
//! A stored record does not say which layer has written it. At most it names a recovery function. So the scan asks
//! [`ScanTargets`] which target has that function. For everything else, it asks for the value of an option that is safe
//! for all targets, such as the longest retention.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use crate::{
    run::{
        recovery::ScanTarget,
        rules::{
            admission::{Block, at_most_once_block, shows_plain_run},
            policy::{LONGEST_SCAN_PAUSE, Policy},
        },
        state::coordinator::Coordinator,
    },
    store::{Record, TransactionalStore},
};

/// The engines that one scan serves, each as the [`ScanTarget`] of its layer or `Once`.
#[derive(Debug, Default)]
pub(super) struct ScanTargets {
    /// The targets in the order in which they have joined. They are held weakly, so each leaves when it is dropped.
    list: Mutex<Vec<Weak<ScanTarget>>>,
}

impl ScanTargets {
    /// Adds a target, and wakes the scan if that brings a new recovery function.
    pub(super) fn add(&self, target: &Arc<ScanTarget>) {
        // This comes before the lock, which `responsible_for` takes too, and before the target itself is in the list.
        let kinds = &target.coordinator.policy.recoveries;
        let has_new_function = kinds.iter().any(|kind| self.responsible_for(&kind.name).is_none());

        let mut targets = self.lock();
        targets.retain(|other| other.strong_count() > 0);
        targets.push(Arc::downgrade(target));

        // The scan may have passed over records of the new function, whose recoveries are already due.
        if has_new_function {
            target.coordinator.usage.has_news.notify_waiters();
        }
    }

    /// Returns the coordinator of the engine that has joined last, through which the scan calls the store.
    ///
    /// There is none while the layer is being changed or dropped.
    pub(super) fn latest(&self) -> Option<Arc<Coordinator>> {
        let target = self.live_targets().pop()?;
        Some(Arc::clone(&target.coordinator))
    }

    fn live_targets(&self) -> Vec<Arc<ScanTarget>> {
        self.lock().iter().filter_map(Weak::upgrade).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<ScanTarget>>> {
        // No code of the user runs under the lock, so a panic cannot leave the list inconsistent.
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The recovery functions of the engines.
impl ScanTargets {
    /// Returns the target that runs the recovery function with this name.
    ///
    /// If several have that function, the one with the longest retention is chosen, so that no recovered response
    /// expires too early. Among equals, the one that has had the most setters applied (`revision`) has the complete
    /// configuration.
    pub(super) fn responsible_for(&self, function_name: &str) -> Option<Arc<ScanTarget>> {
        self.with_function(function_name).max_by_key(|target| (target.coordinator.policy.retention, target.revision))
    }

    /// Returns the store's transactions, if any target with this recovery function gives its handlers a transaction.
    ///
    /// Any record may come from that target, so the function needs a transaction whichever target runs it.
    pub(super) fn transactions_for(&self, function_name: &str) -> Option<Arc<dyn TransactionalStore>> {
        self.with_function(function_name).find_map(|target| target.coordinator.transactions.clone())
    }

    /// Returns the number of different recovery functions.
    pub(super) fn function_count(&self) -> usize {
        let kinds = self.map_policies(|policy| policy.recoveries.clone()).flatten();
        let names: BTreeSet<_> = kinds.map(|kind| kind.name).collect();
        names.len()
    }

    fn with_function(&self, function_name: &str) -> impl Iterator<Item = Arc<ScanTarget>> {
        self.live_targets().into_iter().filter(move |target| {
            let kinds = &target.coordinator.policy.recoveries;
            kinds.iter().any(|kind| *kind.name == *function_name)
        })
    }
}

/// The options of all engines together.
impl ScanTargets {
    /// Returns how often the scan looks at its records again, and starts to list them anew.
    ///
    /// That is the shortest delay before a recovery (`recover_after`), but at most [`LONGEST_SCAN_PAUSE`].
    pub(super) fn scan_interval(&self) -> Duration {
        self.map_policies(|policy| policy.recover_after).fold(LONGEST_SCAN_PAUSE, Duration::min)
    }

    /// Returns the longest time for which a crashed request can still look as if it were running.
    pub(super) fn longest_lease(&self) -> Duration {
        self.map_policies(|policy| policy.lease).max().unwrap_or_default()
    }

    pub(super) fn longest_retention(&self) -> Duration {
        self.map_policies(|policy| policy.retention).max().unwrap_or_default()
    }

    /// Returns the longest retention among the targets whose crashed requests expire, or `None` if there is no such
    /// target. Under `OnAbandoned::Refuse` and `ask`, they never expire.
    pub(super) fn longest_expiring_retention(&self) -> Option<Duration> {
        let retentions = self.map_policies(|policy| (!policy.retries.needs_settling()).then_some(policy.retention));
        retentions.flatten().max()
    }

    /// Returns the retentions of the *plain* targets, which run a request at most once.
    pub(super) fn plain_retentions(&self) -> BTreeSet<Duration> {
        let retentions = self.map_policies(|policy| policy.retries.is_at_most_once().then_some(policy.retention));
        retentions.flatten().collect()
    }

    /// Returns whether `OnAbandoned::Refuse` or `ask` can block a retry in any engine.
    pub(super) fn may_refuse_retries(&self) -> bool {
        self.live_targets().iter().any(|target| target.coordinator.policy.retries.needs_settling())
    }

    /// Returns how the retries of a crashed request are blocked because it may run only once, or `None` if they are
    /// not.
    ///
    /// The block is final only if no target still expects that the handler may be alive.
    pub(super) fn block_of(&self, record: &Record, abandoned_for: Duration) -> Option<Block> {
        // The record may come from a layer on the same store whose retries continue the request.
        if !shows_plain_run(record) {
            return None;
        }
        // `max` relies on the order of the variants: `Block::MayBeAlive` is greater than `Block::Final`.
        self.map_policies(|policy| at_most_once_block(record, abandoned_for, policy)).flatten().max()
    }

    fn map_policies<T>(&self, read: impl Fn(&Policy) -> T) -> impl Iterator<Item = T> {
        self.live_targets().into_iter().map(move |target| read(&target.coordinator.policy))
    }
}
