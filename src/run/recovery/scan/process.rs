//! What the recovery scans of this process know about each other.
//!
//! Two layers can reach one database through different store objects, so this knowledge is global. Each scan reads
//! the whole store, and would otherwise report a key as stuck while another scan is about to recover it.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
};

use crate::store::Token;

/// The number of registrations of each duty.
static DUTIES: LazyLock<Mutex<HashMap<Duty, usize>>> = LazyLock::new(Mutex::default);

/// What a recovery scan is responsible for.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(in crate::run) enum Duty {
    /// The records of the function with this name, in whichever store the scan reads. The scan may not have started.
    Function(Arc<str>),
    /// The record with this token, which the scan has found and has the function for. No other store has that token.
    Record(Token),
}

/// Makes a duty known until this is dropped.
#[derive(Debug)]
pub(in crate::run) struct Registration(Duty);

impl Duty {
    pub(in crate::run) fn register(self) -> Registration {
        *lock().entry(self.clone()).or_default() += 1;
        Registration(self)
    }

    pub(super) fn is_registered(&self) -> bool {
        lock().contains_key(self)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = lock().entry(self.0.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

// No code of the user runs under the lock.
fn lock() -> MutexGuard<'static, HashMap<Duty, usize>> {
    DUTIES.lock().unwrap_or_else(PoisonError::into_inner)
}
