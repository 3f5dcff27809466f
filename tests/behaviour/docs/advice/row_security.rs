//! Row-level security on the store's table, as `docs/stores.md` describes it.

use support::{
    calls::{all_records, claimed, completed, kept},
    postgres::Server,
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{IdempotencyLayer, PostgresStore};

#[tokio::test]
async fn a_listing_and_erase_scope_need_a_policy_that_shows_every_row() {
    let database = Server::shared().database().await;
    let owner = PostgresStore::new(database.pool(2).await);
    owner.migrate().await.unwrap();
    completed(&owner, "k", claimed(&owner, "k").await, "personal data").await;
    let admin = database.pool(1).await;
    let role = format!("service_{}", uuid::Uuid::new_v4().simple());
    admin.run(&format!("create role {role} login; grant all on idempotency_keys to {role}")).await;
    admin.run("alter table idempotency_keys enable row level security").await;
    let pool = sqlx::PgPool::connect_lazy_with((*admin.connect_options()).clone().username(&role));
    let store = PostgresStore::new(pool);
    let layer = IdempotencyLayer::new(store.clone()).store_timeout(PATIENCE);

    for (name, condition, is_shown) in [("tenant", "scope = 'another'", false), ("store", "true", true)] {
        admin.run(&format!("create policy {name} on idempotency_keys to {role} using ({condition})")).await;
        assert_eq!(all_records(&store).await.len(), usize::from(is_shown));
        assert_eq!(layer.erase_scope(&"tenant".into()).await.unwrap().left(), 0);
        assert_eq!(kept(&owner, "k").await.unwrap().is_replayable(), !is_shown);
    }
}
