//! Concurrent claims of one key share a batch on the stores whose batches have all kinds of writes.
//!
//! `sql/bursts/duplicates.rs` tests PostgreSQL and MySQL.

use futures_util::future::join_all;
use support::calls::{claim, claimed, id};
use tokio::task::unconstrained;
use tower_idempotency::{Store, store::Claimed};

/// Sends a thousand claims of a new key, which are all queued before a batch is sent. One of them has to win.
async fn claim_together(store: &impl Store) {
    let id = id("duplicated");
    let claims = Vec::from_iter((0..1000).map(|_| claim()));
    let mut results = unconstrained(join_all(claims.iter().map(|claim| store.claim(&id, claim)))).await;
    assert!(matches!(results.remove(0), Ok(Claimed::Acquired { attempt: 1 })));
    for result in results {
        assert!(matches!(result, Ok(Claimed::Existing(record)) if record.token == claims[0].token));
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_thousand_claims_of_one_key_take_two_commits_on_sqlite() {
    let folder = support::sqlite::Folder::new();
    let commits = support::sockets::Runs::default();
    let counted = commits.clone();
    let options = sqlx::sqlite::SqlitePoolOptions::new().after_connect(move |connection, _| {
        let counted = counted.clone();
        Box::pin(async {
            connection.lock_handle().await?.set_commit_hook(move || counted.count() > 0);
            Ok(())
        })
    });
    let pool = options.connect_lazy_with(tower_idempotency::SqliteStore::options(folder.file()));
    let store = support::sqlite::patient(pool);
    store.migrate().await.unwrap();
    claimed(&store, "earlier").await;

    let before = commits.total();
    claim_together(&store).await;
    assert_eq!(commits.total() - before, 2);
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn a_thousand_claims_of_one_key_take_two_commands_on_redis_that_waits_for_replicas() {
    let server = support::redis_server::Server::start(&[]);
    let _replica = server.replica();
    let store = tower_idempotency::RedisStore::new(server.connect_patiently().await);
    let store = store.wait_for_replicas(1, support::calls::LONG.term, server.connect_patiently().await);
    claimed(&store, "earlier").await;

    server.command::<()>(&["config", "resetstat"]);
    claim_together(&store).await;
    let statistics = server.command::<String>(&["info", "commandstats"]);
    assert!(statistics.contains("cmdstat_evalsha:calls=2,"), "{statistics}");
}
