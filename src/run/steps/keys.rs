//! Derives the idempotency keys that [steps](../../../ARCHITECTURE.md#glossary) send to other services.
//!
//! Those services store the keys, so the derivation must never change. Otherwise a step that is repeated after a
//! deployment would take effect twice. An operator's listing shows the same keys.
//!
//! A retracted step keeps its key too. A new key would get past a 500 that the gateway has stored. But if the
//! operator's lookup was wrong, a new key would charge twice even while the gateway still knows the old key.

use crate::{
    fingerprint::{Digest, Fingerprint},
    store::RecordId,
};

/// The number of hexadecimal digits in a key. The common gateways accept this length.
const KEY_DIGITS: usize = 32;

/// The number of hexadecimal digits in an intermediate hash.
const HASH_DIGITS: usize = 64;

/// Returns the key that a step passes to its work. It depends on the fingerprint, so a corrected request gets a
/// different key.
pub(in crate::run) fn step_key(id: &RecordId, fingerprint: Fingerprint, name: &str) -> String {
    let request_hash = Digest::of_two(record_hash(id).as_bytes(), fingerprint.as_bytes()).digits(HASH_DIGITS);
    Digest::of_two(request_hash.as_bytes(), name.as_bytes()).digits(KEY_DIGITS)
}

/// Returns a key that depends only on the record's ID and on `name`, and not on the fingerprint.
///
/// This is the value of `Attempt::stable_key`. It also identifies the receipt of the commit with this name.
pub(in crate::run) fn stable_key(id: &RecordId, name: &str) -> String {
    Digest::of_two(record_hash(id).as_bytes(), name.as_bytes()).digits(KEY_DIGITS)
}

fn record_hash(id: &RecordId) -> String {
    Digest::of_two(id.scope().as_str().as_bytes(), id.key().as_str().as_bytes()).digits(HASH_DIGITS)
}
