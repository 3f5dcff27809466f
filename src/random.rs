//! Random UUIDs and pauses.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use uuid::{Builder, Uuid};

/// Creates a random UUID (version 4) from the random numbers of the operating system.
///
/// This does not use `Uuid::new_v4`, because that takes a generator in this process if any crate of the application
/// enables it. Forked workers and restored snapshots would continue from the same state, and two runs could get the
/// same token.
pub(crate) fn random_uuid() -> Uuid {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the operating system has random numbers");
    Builder::from_random_bytes(bytes).into_uuid()
}

/// Returns a pause that varies by up to a quarter, so that things do not happen at the same time everywhere. The values
/// may repeat after a fork.
pub(crate) fn jittered(pause: Duration) -> Duration {
    pause.saturating_mul(384 + (RandomState::new().hash_one(()) as u8 as u32)) / 512
}
