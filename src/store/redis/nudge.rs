//! Works around a Valkey bug that stalls commands sent during a `WAIT`.
//!
//! The store can follow its writes with a `WAIT`, which blocks the connection until replicas have confirmed them. If
//! the end of another command arrives during that time, Valkey 9.1 does not process the command until more bytes arrive
//! (valkey-io/valkey#4531). The last writes of a burst would therefore get no reply.
//!
//! So while a reply is late, the [writer](super::writer) sends those bytes itself, as a command that does nothing: a
//! *nudge*. It repeats the nudge, because one that arrives during the `WAIT` has no effect.

use std::{pin::pin, time::Duration};

use futures_util::future::select;
use redis::Cmd;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::RedisConnection;

/// The delay before the first nudge. It doubles after each nudge, up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);

const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// Waits for the `reply` to a write. While the reply is late, nudges the server that has the Redis key `key`.
///
/// `connection` has to be a clone of the connection that carries the write.
pub(super) async fn nudge_while_waiting<T>(
    mut connection: impl RedisConnection,
    key: &str,
    reply: impl Future<Output = T>,
) -> T {
    let nudge_forever = async {
        let mut pause = FIRST_PAUSE;
        let mut next_nudge = Instant::now() + pause;
        loop {
            sleep_until(next_nudge).await;
            pause = LONGEST_PAUSE.min(2 * pause);
            next_nudge = Instant::now() + pause;

            // A nudge may be stalled too, so waiting for its reply must not delay the next one.
            let _ = timeout_at(next_nudge, connection.req_packed_command(&no_op(key))).await;
        }
    };

    // `nudge_forever` never ends, so the output is always that of `reply`.
    let (output, _) = select(pin!(reply), pin!(nudge_forever)).await.factor_first();
    output
}

/// Returns a command that does nothing.
///
/// A script with a key is routed to that key's primary, even if reads go to replicas, and needs no extra privilege.
fn no_op(key: &str) -> Cmd {
    let key_count = 1;
    let mut command = redis::cmd("EVAL");
    command.arg("return 0").arg(key_count).arg(key);
    command
}
