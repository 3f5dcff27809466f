//! The fingerprint, which keeps another route from getting a payment's response.

use axum::extract::OriginalUri;
use sha2::{Digest, Sha256};
use tower_idempotency::{Fingerprint, Fingerprinter};

/// Compares only the path. `payment` is the whole path of your main payment route.
pub(crate) fn path_only(payment: &'static str) -> Fingerprinter {
    Fingerprinter::custom(move |head, _| {
        // Inside `nest`, `head.uri` lacks the start of the path.
        let sent = head.extensions.get::<OriginalUri>().map_or(&head.uri, |uri| &uri.0);
        match sent.path() {
            // With a constant, stored payments still match after the route has moved.
            path if path == payment => Fingerprint::from_bytes([0; 32]),
            path => Fingerprint::from_bytes(Sha256::digest(path).into()),
        }
    })
}
