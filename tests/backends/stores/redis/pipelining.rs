//! A large write that follows a `WAIT` and is the last command on its connection.
//!
//! Valkey 9.1 does not read that write until more bytes arrive. `just release-check servers` runs these tests on Valkey.

use std::time::Duration;

use support::{
    calls::{answer, claimed, completed, id, told},
    redis_server::{Cluster, Server},
};
use tower_idempotency::{RedisConnection, RedisStore, Store, store::Fenced};

/// Sends a small and a large write together, and returns what became of them.
///
/// The connection has to be new, because only then does the server read the large write in pieces.
async fn two_writes<C: RedisConnection>(
    store: &RedisStore<C>,
    new_connection: C,
    wait: Duration,
    round: &str,
) -> [Result<Fenced, String>; 2] {
    let record = async |key: String| {
        let token = claimed(store, &key).await;
        completed(store, &key, token, "{}").await;
        (id(&key), token)
    };
    let (small, large) = (record(format!("small-{round}")).await, record(format!("large-{round}")).await);
    let (store, response) = (store.clone().wait_for_replicas(1, wait, new_connection), answer(&"x".repeat(64 << 10)));
    let outcomes = tokio::join!(biased; store.forget(&small.0, small.1), store.erase(&large.0, large.1, &response));
    <[_; 2]>::from(outcomes).map(|outcome| outcome.map_err(|error| told(&error)))
}

async fn both_are_answered<C: RedisConnection>(
    store: RedisStore<C>,
    connect: impl AsyncFn() -> C,
    replicas: &[Server],
) {
    let outcomes = two_writes(&store, connect().await, Duration::from_secs(30), "confirmed").await;
    assert_eq!(outcomes, [Ok(Fenced::Applied), Ok(Fenced::Applied)]);

    // The first `WAIT` now lasts so long that the first nudges arrive while it blocks.
    let connection = connect().await;
    replicas.iter().for_each(Server::pause);
    let outcomes = two_writes(&store, connection, Duration::from_millis(500), "unconfirmed").await;
    replicas.iter().for_each(Server::resume);
    for outcome in outcomes {
        let error = outcome.unwrap_err();
        assert!(error.contains("0 of 1") && error.contains("replica"), "{error}");
    }
}

#[tokio::test]
async fn a_write_behind_a_wait_is_answered_by_one_server() {
    let primary = Server::start(&[]);
    let replica = primary.replica();
    let connect = async || primary.connect_patiently().await;
    both_are_answered(RedisStore::new(connect().await), connect, &[replica]).await;
}

#[tokio::test]
async fn a_write_behind_a_wait_is_answered_by_a_cluster() {
    let cluster = Cluster::start(true);
    let connect = async || cluster.connect_patiently().await;
    // The hash tag puts all records on one node.
    both_are_answered(RedisStore::cluster(connect().await).prefix("{shop}:"), connect, &cluster.replicas).await;
}
