//! A consumer of a Redis stream that deduplicates messages with `Once`. `book` stands for your work.
//!
//! A message that is not acknowledged within a minute is delivered again. In plain mode, `book` runs again after an
//! error or a crash. If that would do harm, make the `Once` resumable, and call `book` in a step or a commit.
//!
//! Messages are handled concurrently, so they can finish in any order. Give the calls in `book` timeouts, because each
//! message that hangs occupies a task. If `consume` returns an error, reconnect and call it again. The recipe needs the
//! crates `redis` with `streams`, `tokio` and `tracing`.

use redis::{
    AsyncTypedCommands, RedisResult,
    aio::MultiplexedConnection,
    streams::{StreamId, StreamReadOptions},
};
use tokio::task::JoinSet;
use tower_idempotency::{Once, OnceError};

use super::book;

const STREAM: &str = "orders";
const TASKS: usize = 32;

pub async fn consume(
    mut redis: MultiplexedConnection,
    once: Once,
    group: &'static str,
) -> RedisResult<()> {
    // Redis redelivers without a limit, so no task needs to wait for another's lease.
    let once = once.no_wait();
    let me = "consumer-1";
    // Blocks for up to 200 ms, which must be less than the client's timeout.
    let options = StreamReadOptions::default().group(group, me).count(TASKS).block(200);
    let mut cursor = "0".to_owned();
    let mut tasks = JoinSet::new();
    loop {
        let again = redis
            .xautoclaim_options(STREAM, group, me, 60_000, cursor, Default::default())
            .await?;
        cursor = again.next_stream_id; // Each call scans only some pending messages.
        let new = redis.xread_options(&[STREAM], &[">"], &options).await?;
        let new =
            new.into_iter().flat_map(|reply| reply.keys).flat_map(|stream| stream.ids);
        for message in again.claimed.into_iter().chain(new) {
            if tasks.len() == TASKS {
                tasks.join_next().await;
            }
            // In a task of its own, a slow or panicking message blocks no other.
            let handled = handle(redis.clone(), once.clone(), group, message);
            tasks.spawn(async {
                if let Err(error) = handled.await {
                    tracing::warn!(%error, "a message will be redelivered");
                }
            });
        }
    }
}

/// After an error, the message stays pending, so `XAUTOCLAIM` redelivers it.
async fn handle(
    mut redis: MultiplexedConnection,
    once: Once,
    group: &str,
    message: StreamId,
) -> Result<(), Box<dyn std::error::Error>> {
    // The producer gives each order a number, which is the idempotency key. Use a
    // random UUID, because a serial number can return after a restore.
    let number: Option<String> = message.get("number");
    let item: Option<String> = message.get("item");
    let rejection = if let Some((number, item)) = number.zip(item) {
        let work = once.key(format!("{STREAM}/{group}"), number).input(&item);
        match work.run(async move |_| book(item).await).await {
            Ok(_) => None,
            Err(OnceError::Failed(error)) => return Err(error.into()),
            Err(OnceError::Refused(reason)) if reason.retry_after().is_some() => {
                return Err(reason.into());
            }
            // No retry can help. For example, the number was used for another order.
            Err(error) => Some(error.to_string()),
        }
    } else {
        Some("the number or the item is missing or unreadable".to_owned())
    };
    if let Some(error) = rejection {
        // The dead letter has all fields, because the original may be trimmed.
        let names = message.map.keys().map(String::as_str);
        let fields = names.filter_map(|name| Some((name, message.get(name)?)));
        let mut fields: Vec<(&str, Vec<u8>)> = fields.collect();
        fields.push(("error", error.into()));
        redis.xadd("failed orders", "*", &fields).await?;
    }
    redis.xack(STREAM, group, &[message.id]).await?;
    Ok(())
}
