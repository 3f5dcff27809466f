//! A consumer of a Redis stream that deduplicates messages with `Once`. `book` stands for your work.
//!
//! A message that is not acknowledged within a minute is delivered again. In plain mode, `book` can run twice after a
//! crash. If that would do harm, make the `Once` resumable, and call `book` in a step or a commit.
//!
//! The lease of the `Once` may be longer than that minute, because Redis does not limit deliveries. After a crash, the
//! consumer that gets the message then waits for the lease, and its other messages wait too.

use redis::{
    AsyncTypedCommands, RedisResult, aio::MultiplexedConnection,
    streams::StreamReadOptions,
};
use tower_idempotency::{Once, OnceError};

async fn consume(
    mut redis: MultiplexedConnection,
    once: Once,
    group: &str,
) -> RedisResult<()> {
    let stream = "orders";
    let me = "consumer-1";
    // Blocks for up to 200 ms, which must be less than the client's timeout.
    let options = StreamReadOptions::default().group(group, me).block(200);
    loop {
        let again = redis
            .xautoclaim_options(stream, group, me, 60_000, "0", Default::default())
            .await?;
        let new = redis.xread_options(&[stream], &[">"], &options).await?;
        let new =
            new.into_iter().flat_map(|reply| reply.keys).flat_map(|stream| stream.ids);
        for message in again.claimed.into_iter().chain(new) {
            // The producer gives each order a number, which is the idempotency key. Use
            // a random UUID, because a serial number can return after a restore.
            let number: String = message.get("number").unwrap_or_default();
            let item: String = message.get("item").unwrap_or_default();
            let work = once.key(format!("{stream}/{group}"), &number).input(&item);
            match work.run(async move |_| book(item).await).await {
                Ok(_) => {}
                // Retryable errors: without an acknowledgement, Redis redelivers.
                Err(OnceError::Failed(_)) => continue,
                Err(OnceError::Refused(reason)) if reason.retry_after().is_some() => {
                    continue;
                }
                // Other errors go to a dead-letter stream. For example, the number is
                // missing, or it was used for another order.
                Err(error) => {
                    let failed =
                        [("message", message.id.clone()), ("error", error.to_string())];
                    drop(redis.xadd("failed orders", "*", &failed).await?);
                }
            }
            redis.xack(stream, group, &[message.id]).await?;
        }
    }
}
