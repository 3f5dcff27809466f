//! Cancelling any store call at any await point leaves the connection usable, also for the application.

use support::redis_server::Server;
use tower_idempotency::{RedisStore, store::RecordId};

use crate::stores::dropping::{CALLS, call, drop_at_every_await};

#[tokio::test(flavor = "multi_thread")]
async fn on_redis_a_dropped_call_leaves_its_response_to_nobody() {
    let server = Server::start(&[]);
    let connection = server.connect().await;
    let store = RedisStore::new(connection.clone());
    let call = async |name: &str, id: &RecordId, token| match name {
        "check" => drop(store.check().await),
        _ => call(name, &store, id, token).await,
    };
    let application_works = async |after: &str| {
        for value in [after, "another"] {
            let mut commands = redis::pipe();
            commands.cmd("set").arg("charge").arg(value).ignore().cmd("get").arg("charge");
            let (kept,): (String,) = commands.query_async(&mut connection.clone()).await.unwrap();
            assert_eq!(kept, value, "{after}");
        }
    };
    drop_at_every_await(&[&CALLS[..], &["check"]].concat(), &store, call, application_works).await;
}
