//! Random UUIDs, and jitter for delays.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use uuid::{Builder, Uuid};

/// Creates a random UUID (version 4) from the operating system's random number generator.
///
/// This does not use `Uuid::new_v4`, because that switches to an in-process generator if any crate in the application
/// enables the feature. Forked workers and restored snapshots would then continue from the same state, and two runs
/// could get the same fencing token.
pub(crate) fn random_uuid() -> Uuid {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the operating system has random numbers");
    Builder::from_random_bytes(bytes).into_uuid()
}

/// Adds jitter of up to a quarter to a delay, so that instances do not act in lockstep. The values may repeat after a
/// fork.
pub(crate) fn jittered(pause: Duration) -> Duration {
    pause.saturating_mul(384 + (RandomState::new().hash_one(()) as u8 as u32)) / 512
}
