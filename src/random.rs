//! Random UUIDs, and jitter for delays.
//!
//! A UUID may become a [fencing token](../ARCHITECTURE.md#glossary), so it must never repeat, and comes from the
//! operating system. Jitter only has to differ between instances, so it uses a cheaper source.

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

/// Lengthens or shortens a delay by up to a quarter, so that instances do not act in lockstep.
///
/// The values may repeat after a fork.
pub(crate) fn jittered(delay: Duration) -> Duration {
    // The factor is a fraction from 384/512 to 639/512, which is about 0.75 to 1.25.
    const LOWEST_NUMERATOR: u32 = 384;
    const DENOMINATOR: u32 = 512;

    // Each `RandomState` has different keys, so it hashes the same input to a different value.
    let random_byte = RandomState::new().hash_one(()) as u8;
    let numerator = LOWEST_NUMERATOR + u32::from(random_byte);
    delay.saturating_mul(numerator) / DENOMINATOR
}
