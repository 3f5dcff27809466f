//! Lets the background scans of one process tell each other which crashed requests they can recover.
//!
//! Suppose that an orders layer and a payouts layer share a database. Each has a scan, which looks for crashed requests
//! and calls the layer's *recovery function* to finish them. Each scan reads the whole table. So the orders scan finds
//! a crashed payout, has no function for it, and would raise an alarm although the payouts scan is about to finish it.
//!
//! To prevent that, `EngineHandle` registers a [`Duty`] for each recovery function, and a scan registers one for each
//! record whose function it has. Before a scan reports any other record, it looks for those duties.
//!
//! The registry is global, because two layers can reach one database through different store objects.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
};

use crate::store::Token;

/// The number of live registrations of each duty. A duty without any has no entry.
static REGISTRY: LazyLock<Mutex<HashMap<Duty, usize>>> = LazyLock::new(Mutex::default);

/// What a recovery scan is responsible for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::run) enum Duty {
    /// The records of the recovery function with this name, in whichever store the scan reads. The scan may not have
    /// started yet.
    Function(Arc<str>),
    /// One record, which the scan has found and has the recovery function for.
    ///
    /// It is identified by its token, the unique ID of its last owner. Its key would not do, because a record in
    /// another store can have the same key.
    Record(Token),
}

/// Keeps a [`Duty`] registered until this guard is dropped.
#[derive(Debug)]
pub(in crate::run) struct Registration(Duty);

impl Duty {
    /// Tells the other scans of this process about the duty.
    pub(in crate::run) fn register(self) -> Registration {
        *lock_registry().entry(self.clone()).or_default() += 1;
        Registration(self)
    }

    /// Returns whether any scan of this process has this duty.
    pub(super) fn is_registered(&self) -> bool {
        lock_registry().contains_key(self)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Self(duty) = self;
        let mut registry = lock_registry();
        let Some(count) = registry.get_mut(duty) else { return };

        *count -= 1;
        if *count == 0 {
            registry.remove(duty);
        }
    }
}

fn lock_registry() -> MutexGuard<'static, HashMap<Duty, usize>> {
    // No code of the user runs under the lock, so a panic cannot leave the registry inconsistent.
    REGISTRY.lock().unwrap_or_else(PoisonError::into_inner)
}
