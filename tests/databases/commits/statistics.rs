//! Requests add no new entries to `pg_stat_statements`, so they never evict the application's entries.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use sqlx::{PgPool, Postgres};
use support::{
    calls::{DAY, LONG, answer, claim},
    databases::Hosted,
    postgres::Server,
    sql::SqlPool,
};
use tower_idempotency::{
    Attempt, IdempotencyKey, Isolation, PostgresStore, Store,
    store::{Claimed, Fenced, RecordId},
};

use super::app::{CommitShop, Do::*, fail, sql};

/// A path that adds an entry for each request adds this many.
const ROUNDS: usize = 4;

fn key() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Sends one request on each path.
async fn each_path(shop: &CommitShop, pool: &PgPool, take_role: &str) {
    for (last, status) in [(sql(take_role), 201), (Refuse, 409), (fail(), 422), (sql("rollback"), 422)] {
        assert_eq!(shop.book_anew(vec![Insert("seat"), last]).await, status);
    }
    let pool = pool.clone();
    let large = async move |_, attempt: Attempt| {
        attempt.commit("book", &pool, async |_| Ok::<_, sqlx::Error>(key().repeat(150))).await.unwrap()
    };
    assert_eq!(shop.post(&key(), large).await, 200);
    for (last, status) in [(take_role, 201), ("select 1", 409)] {
        assert_eq!(shop.transact(&key(), &format!("insert into writes values ('seat'); {last}"), status).await, status);
    }
}

/// Sends batches that differ in their size, and in the order of unlike scopes and durations.
async fn mixed_batches(store: &PostgresStore, calls: usize) {
    join_all((0..calls).map(async |_| {
        let scope = ["shop", "Büro", r#"a "b", {c} \"#, "NULL"][fastrand::usize(..4)];
        let (id, claim) = (RecordId::new(scope.into(), IdempotencyKey::new(&key()).unwrap()), claim());
        assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { .. }));
        assert_eq!(store.renew(&id, claim.token, LONG, None).await.unwrap(), Fenced::Applied);
        let retention = [Duration::from_secs(600), DAY][fastrand::usize(..2)];
        assert_eq!(store.complete(&id, claim.token, &answer("{}"), retention).await.unwrap(), Fenced::Applied);
        assert!(store.lookup(&id).await.unwrap().is_some());
    }))
    .await;
}

#[tokio::test]
async fn no_request_adds_an_entry_to_pg_stat_statements() {
    let server = Server::own();
    for setting in ["shared_preload_libraries = pg_stat_statements", "autovacuum = off"] {
        Postgres::send(&server.url(), format!("alter system set {setting}")).await.unwrap();
    }
    server.stop().await;
    server.start().await;
    let database = server.database().await;
    let admin = database.pool(2).await;
    let shop = CommitShop::with_receipts(admin.clone(), admin.clone(), ()).await;
    admin.run("create extension pg_stat_statements; grant all on all tables in schema public to shop").await;
    let entries = async || admin.column("select query || ' ' || queryid from pg_stat_statements", 0).await;

    let (with_roles, without_roles) = (database.pool(1).await, database.application_pool(1).await);
    let levels = [Isolation::ReadCommitted, Isolation::RepeatableRead, Isolation::Serializable];
    let mut shops = Vec::new();
    for (pool, take_role) in [(with_roles, "set local role shop"), (without_roles, "select 1")] {
        let at = |level| PostgresStore::new(pool.clone()).isolation(level);
        let others = [at(levels[2]).hide_values(), at(levels[1]).without_prepared_statements()];
        for store in levels.map(at).into_iter().chain(others) {
            let mut shop = shop.clone();
            (shop.store, shop.pool) = (Arc::new(store), Arc::new(pool.clone()));
            shops.push((shop, pool.clone(), take_role));
        }
    }
    let mut grown = Vec::new();
    for (shop, pool, take_role) in &shops {
        each_path(shop, pool, take_role).await;
        let before = entries().await;
        for _ in 0..ROUNDS {
            each_path(shop, pool, take_role).await;
        }
        let new = Vec::from_iter(entries().await.into_iter().filter(|entry| !before.contains(entry)));
        // A rare statement, or that which reads the entries, may have run for the first time.
        grown.extend((new.len() >= ROUNDS).then_some(new));
    }

    let before = entries().await;
    let as_text = PostgresStore::new(admin.clone()).without_prepared_statements();
    for calls in 3..12 {
        mixed_batches(&as_text, calls).await;
    }
    // Each of three statements has one form for ASCII scopes, and one for others.
    let batches = Vec::from_iter(
        entries().await.into_iter().filter(|entry| entry.contains("::uuid[]") && !before.contains(entry)),
    );
    let added = Vec::from_iter(grown.iter().map(|new| (new.len(), &new[0])));
    assert!(added.is_empty() && (3..=6).contains(&batches.len()), "{} for batches, and {added:?}", batches.len());
}
