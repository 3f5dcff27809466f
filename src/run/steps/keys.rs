//! The idempotency keys that steps send to other services.
//!
//! Those services store the keys, so the derivation must never change.
//!
//! A retracted step keeps its key too. A new key would get past a 500 that the gateway has stored. But if the
//! operator's lookup was wrong, a new key would charge twice even while the gateway still knows the old key.

use crate::{
    fingerprint::{Digest, Fingerprint},
    store::RecordId,
};

/// Returns the key that a step passes to its work. A corrected request gets a different key.
pub(in crate::run) fn step_key(id: &RecordId, fingerprint: Fingerprint, name: &str) -> String {
    let request = Digest::of_two(record_hash(id).as_bytes(), fingerprint.as_bytes()).digits(64);
    Digest::of_two(request.as_bytes(), name.as_bytes()).digits(32)
}

pub(in crate::run) fn stable_key(id: &RecordId, name: &str) -> String {
    Digest::of_two(record_hash(id).as_bytes(), name.as_bytes()).digits(32)
}

fn record_hash(id: &RecordId) -> String {
    Digest::of_two(id.scope().as_str().as_bytes(), id.key().as_str().as_bytes()).digits(64)
}
