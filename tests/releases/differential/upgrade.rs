//! Gives 0.1.16 the options that have become defaults, so that both builds are meant to behave alike.
//!
//! A changed default that no option of 0.1.16 can express is in `ACCEPTED` instead.

use std::time::Duration;

use tower::BoxError;
use tower_idempotency::{Attempt, Fingerprinter, IdempotencyLayer, Once};

use crate::store::Connection;

type Layer = IdempotencyLayer<Connection>;

/// The pauses of a script are made for this lease, so it also replaces the longer default for reruns.
pub(crate) const LEASE: Duration = Duration::from_secs(30);

pub(crate) const PLAIN_WAIT: Duration = Duration::from_secs(25);
pub(crate) const RESPONSE_TIME: Duration = Duration::from_secs(5);
pub(crate) const ONCE_RETENTION: Duration = Duration::from_secs(14 * 24 * 3600);

/// `scripts/check-releases` gives the old build the version of its release.
pub(crate) fn is_old() -> bool {
    env!("CARGO_PKG_VERSION") == "0.1.16"
}

pub(crate) fn by_meaning(layer: Layer) -> Layer {
    layer.fingerprint(Fingerprinter::new().semantic())
}

/// Gives a layer the rules that `recommended` has for steps, but none of its rules for statuses. A recovery function
/// does that, and without the scan it never runs.
pub(crate) fn with_step_rules(layer: Layer) -> Layer {
    layer.without_search().recover("unused", never)
}

/// The same for a `Once`.
pub(crate) fn once_with_step_rules(once: Once) -> Once {
    once.without_search().recover("unused", never::<()>)
}

async fn never<T>(_: Attempt) -> Result<T, BoxError> {
    unreachable!("nothing scans")
}
