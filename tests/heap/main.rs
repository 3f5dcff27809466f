//! The target `heap`: measures the crate's allocations.
//!
//! It is a separate binary because it installs a counting allocator, and its tests run one at a time.

mod growth;
mod hostile;
mod leftovers;
mod records;
mod requests;

use std::{
    alloc::System,
    sync::{Mutex, MutexGuard},
};

use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static HEAP: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Bytes that are allocated now.
fn held() -> usize {
    let stats = HEAP.stats();
    stats.bytes_allocated.saturating_sub(stats.bytes_deallocated)
}

/// Waits until no other test uses the heap, and keeps other tests out until this thread ends.
///
/// A test's runtime frees its tasks only after the test's body has returned. A guard in that body would let the next
/// test measure while the heap is still shrinking.
fn alone() {
    static ALONE: Mutex<()> = Mutex::new(());
    thread_local!(static GUARD: MutexGuard<'static, ()> = ALONE.lock().unwrap());
    GUARD.with(|_| ());
}
