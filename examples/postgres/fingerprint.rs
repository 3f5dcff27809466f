//! The fingerprint, which keeps another route from getting a payment's response.

use sha2::{Digest, Sha256};
use tower_idempotency::{Fingerprint, Fingerprinter};

/// Compares only the path. `payment` is the payment's path, as you pass it to `route`.
pub(crate) fn path_only(payment: &'static str) -> Fingerprinter {
    Fingerprinter::custom(move |head, _| match head.uri.path() {
        // With a constant, stored payments still match after the route has moved.
        path if path == payment => Fingerprint::from_bytes([0; 32]),
        path => Fingerprint::from_bytes(Sha256::digest(path).into()),
    })
}
