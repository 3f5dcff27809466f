//! Derives the idempotency keys that a handler sends to other services, such as a payment gateway.
//!
//! If the process dies during a charge, the retry calls the gateway again. The gateway charges only once if both calls
//! have the same key. So the key is a hash of what stays the same in a retry:
//!
//! ```text
//! record hash = hash(the caller's scope, the client's idempotency key)
//! stable key  = hash(record hash, the step's name)
//! step key    = hash(hash(record hash, the request's fingerprint), the step's name)
//! ```
//!
//! **Never change these derivations or their constants.** A charge that is retried after the deployment would get a new
//! key, and be made twice.
//!
//! A step keeps its key even after an operator has declared that its call had no effect. A new key would get past a 500
//! that the gateway has stored. But if the operator was wrong, a new key would charge twice.

use crate::{
    fingerprint::{Digest, Fingerprint},
    store::RecordId,
};

/// The number of hexadecimal digits in a key. The common gateways accept this length.
const KEY_DIGITS: usize = 32;

/// The number of hexadecimal digits in an intermediate hash.
const HASH_DIGITS: usize = 64;

/// Returns the key that `Attempt::step` passes to its closure.
///
/// The fingerprint is a hash of the request's content, so a corrected request gets a different key.
pub(in crate::run) fn step_key(id: &RecordId, fingerprint: Fingerprint, name: &str) -> String {
    let request_hash = Digest::of_two(record_hash(id).as_bytes(), fingerprint.as_bytes()).digits(HASH_DIGITS);
    Digest::of_two(request_hash.as_bytes(), name.as_bytes()).digits(KEY_DIGITS)
}

/// Returns a key that depends only on the record's ID and on `name`, and not on the request's content.
///
/// This is the value of `Attempt::stable_key`. It also identifies the row in which the commit with this name saves its
/// result.
pub(in crate::run) fn stable_key(id: &RecordId, name: &str) -> String {
    Digest::of_two(record_hash(id).as_bytes(), name.as_bytes()).digits(KEY_DIGITS)
}

fn record_hash(id: &RecordId) -> String {
    Digest::of_two(id.scope().as_str().as_bytes(), id.key().as_str().as_bytes()).digits(HASH_DIGITS)
}
