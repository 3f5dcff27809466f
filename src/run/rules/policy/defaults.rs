//! The default durations that both the options and the engine need. The other defaults are in `options.rs`.

use std::time::Duration;

/// The default lease if a retry would repeat the side effects of a plain handler, as with `OnAbandoned::Rerun`.
///
/// A running handler owns its key only while it renews its lease in the store. If the lease expires during a database
/// failover, a retry can take the key over, and charge the card again. So this lease is long enough for a failover that
/// takes 90 s:
///
/// ```text
///   180 s   the lease
/// -  60 s   it is renewed after each third, so the outage may begin this long after the last renewal
/// -   5 s   a renewal can hang before it is repeated
/// -   5 s   instances have to reconnect
/// = 110 s   which covers the failover with a margin
/// ```
///
/// It would be unsafe to use a shorter lease and to delay the takeover instead. While its retry is delayed, the client
/// could get a final error for another copy of its request, and pay with a new key.
pub(crate) const REPEATING_LEASE: Duration = Duration::from_secs(180);

/// How long a layer keeps a key and its response by default.
pub(crate) const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

/// How long a `Once` on a durable store keeps a key by default. Amazon SQS redelivers a message for up to 14 days.
pub(crate) const ONCE_RETENTION: Duration = Duration::from_secs(14 * 24 * 60 * 60);
