//! Works around a Valkey bug that stalls commands sent during a `WAIT`.
//!
//! If the end of a command arrives while an earlier `WAIT` blocks the connection, Valkey 9.1 does not process the
//! command until more bytes arrive (valkey-io/valkey#4531). The last writes of a burst would get no reply. So while a
//! write's reply is late, the store sends no-op commands, called nudges. It repeats them, because a nudge that arrives
//! during the `WAIT` has no effect.

use std::{pin::pin, time::Duration};

use futures_util::future::select;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::RedisConnection;

/// The delay before the first nudge. It doubles after each nudge, up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);

const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Waits for the `reply` to a write, and nudges the server that has the record `name` while the reply is late.
pub(super) async fn nudging<T>(mut connection: impl RedisConnection, name: &str, reply: impl Future<Output = T>) -> T {
    let nudges = async {
        let mut pause = FIRST_PAUSE;
        let mut next = Instant::now() + pause;
        loop {
            sleep_until(next).await;
            pause = LONGEST_PAUSE.min(2 * pause);
            next = Instant::now() + pause;
            // A script with a key is routed to that key's primary, even if reads go to replicas, and needs no extra
            // privilege.
            let mut nothing = redis::cmd("EVAL");
            nothing.arg("return 0").arg(1).arg(name);
            let _ = timeout_at(next, connection.req_packed_command(&nothing)).await;
        }
    };
    select(pin!(reply), pin!(nudges)).await.factor_first().0
}
