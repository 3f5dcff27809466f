//! Snapshots, roles and poolers on PostgreSQL.

use std::sync::Arc;

use futures_util::future::join;
use sqlx::{PgPool, postgres::PgPoolOptions};
use support::{
    calls::until,
    postgres::{self, PgBouncer},
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{Isolation, PostgresStore};

use super::app::{CommitShop, Do::*, sql};

/// Lets a buyer wait for the lock of a rival who takes the last seat. `rival` is a pool of the shop's database.
async fn assert_one_seat_is_sold(shop: &CommitShop, rival: &PgPool, level: &str) {
    let mut first = rival.begin().await.unwrap();
    sqlx::raw_sql("insert into writes values ('first')").execute(&mut *first).await.unwrap();
    let buy = vec![
        sql("lock table writes in exclusive mode"),
        sql("insert into writes select 'second' where not exists (select from writes)"),
        sql("insert into writes values (current_setting('transaction_isolation'))"),
    ];
    let win = async {
        let waits = "select count(*) from pg_locks where relation = 'writes'::regclass and not granted \
            and database = (select oid from pg_database where datname = current_database())";
        until("the buyer waits", async || (rival.number(waits).await == 1).then_some(())).await;
        first.commit().await.unwrap();
    };
    assert_eq!(join(shop.book_anew(buy), win).await.0, 201);
    assert_eq!(shop.take_rows().await, ["first", level]);
}

async fn single(url: &str) -> PgPool {
    PgPoolOptions::new().max_connections(1).acquire_timeout(PATIENCE).connect(url).await.unwrap()
}

#[tokio::test]
async fn the_snapshot_follows_the_first_lock_at_the_level_of_the_store_or_the_pool() {
    let database = postgres::schema().await;
    let other = database.pool(4).await;
    let shop = CommitShop::with_receipts(database.pool(1).await, other.clone(), ()).await;
    for (isolation, level) in
        [(Isolation::RepeatableRead, "repeatable read"), (Isolation::Serializable, "serializable")]
    {
        let (mut of_store, mut of_pool) = (shop.clone(), shop.clone());
        of_store.store = Arc::new(PostgresStore::new(other.clone()).isolation(isolation));
        assert_one_seat_is_sold(&of_store, &other, level).await;
        let option = format!("options[default_transaction_isolation]={level}");
        of_pool.pool = Arc::new(single(&format!("{}&{option}", database.url())).await);
        assert_one_seat_is_sold(&of_pool, &other, level).await;
    }
}

#[tokio::test]
async fn the_snapshot_follows_the_first_lock_at_the_level_of_the_role_or_the_database() {
    let database = postgres::Server::shared().database().await;
    let (other, name) = (database.pool(4).await, &database.name);
    let mut shop = CommitShop::with_receipts(database.pool(1).await, other.clone(), ()).await;
    let owners = [
        (format!("database {name}"), "serializable"),
        (format!("role postgres in database {name}"), "repeatable read"),
    ];
    for (owner, level) in owners {
        other.run(&format!("alter {owner} set default_transaction_isolation = '{level}'")).await;
        let pooler = PgBouncer::start(&database);
        for url in [database.url(), pooler.url()] {
            shop.pool = Arc::new(single(url).await);
            assert_one_seat_is_sold(&shop, &other, level).await;
        }
    }
}

#[tokio::test]
async fn the_guard_follows_a_level_that_changes_while_the_service_runs() {
    let server = postgres::Server::own();
    let database = server.database().await;
    let other = database.pool(4).await;
    let shop = CommitShop::with_receipts(database.pool(1).await, other.clone(), ()).await;
    let change = async |level: &str| {
        other.run(&format!("alter system set default_transaction_isolation = '{level}'")).await;
        other.run("select pg_reload_conf()").await;
        let has_level = async || (shop.pool.text("show transaction_isolation").await == level).then_some(());
        until("the session has the level", has_level).await;
    };
    assert_one_seat_is_sold(&shop, &other, "read committed").await;
    change("repeatable read").await;
    assert_one_seat_is_sold(&shop, &other, "repeatable read").await;
    change("read committed").await;
    assert_one_seat_is_sold(&shop, &other, "read committed").await;

    // The first transaction after a change already refuses a `commit` statement.
    shop.pool.run("set default_transaction_isolation = 'serializable'").await;
    assert_one_seat_is_sold(&shop, &other, "serializable").await;
    shop.pool.run("reset default_transaction_isolation").await;
    assert_ne!(shop.book_anew(vec![Insert("debit"), sql("commit")]).await, 201);
    assert_eq!(shop.take_rows().await, [""; 0]);
}

/// A session that cannot switch roles runs no query before its level is checked.
#[tokio::test]
async fn the_guard_of_an_ordinary_owner_follows_the_level_of_each_session() {
    let database = postgres::Server::shared().database().await;
    let (pool, other) = (database.application_pool(1).await, database.application_pool(4).await);
    let shop = CommitShop::with_receipts(pool, other.clone(), ()).await;
    for level in ["read committed", "repeatable read", "read uncommitted", "serializable", "read committed"] {
        shop.pool.run(&format!("set default_transaction_isolation = '{level}'")).await;
        assert_one_seat_is_sold(&shop, &other, level).await;
    }
}

#[tokio::test]
async fn with_one_snapshot_a_commit_statement_is_neither_a_success_nor_a_refusal() {
    let shop = CommitShop::postgres_at("repeatable read").await;
    for ending in ["commit", "commit and chain", "commit; begin read write", "reset all; commit and chain"] {
        for last in [sql("select 1"), Refuse] {
            assert_eq!(shop.book_anew(vec![Insert("debit"), sql(ending), last]).await, 422, "{ending}");
            assert_eq!(shop.take_rows().await, ["debit"]);
        }
    }
}

#[tokio::test]
async fn behind_a_pooler_a_write_after_a_rollback_statement_commits_alone_and_the_call_fails() {
    let database = postgres::Server::shared().database().await;
    let pooler = PgBouncer::with_settings(&database, "default_pool_size = 1");
    let mut shop = CommitShop::with_receipts(single(pooler.url()).await, database.pool(4).await, ()).await;
    for isolation in [Isolation::ReadCommitted, Isolation::RepeatableRead] {
        shop.store = Arc::new(PostgresStore::new(database.pool(2).await).isolation(isolation));
        for last in [sql("select 1"), Refuse] {
            assert_eq!(shop.book_anew(vec![Insert("debit"), sql("rollback"), Insert("payout"), last]).await, 422);
            assert_eq!(shop.take_rows().await, ["payout"]);
        }
    }
}

/// Creates a shop, and three roles whose names start with the text that it returns.
///
/// `_login` may log in, and inherits nothing. `_app` may add receipts. `_tenant` may only place its own orders.
/// A deferred trigger notes the role under which an order commits.
async fn shop_with_roles(database: &postgres::Database) -> (CommitShop, &str) {
    let shop = CommitShop::with_receipts(database.pool(1).await, database.pool(4).await, ()).await;
    let name = &database.name;
    let set_up = format!(
        "create role {name}_login login noinherit; create role {name}_app; create role {name}_tenant;
        grant select on idempotency_keys to {name}_app; grant insert on idempotency_keys_receipts to {name}_app;
        create table orders (tenant text); grant insert on orders, writes to public;
        alter table orders enable row level security; create policy own on orders using (tenant = current_user);
        create function audit() returns trigger language plpgsql as $$ begin
            insert into public.writes values (split_part(current_user, '_', 3)); return null;
        end $$;
        create constraint trigger audit after insert on orders initially deferred for each row execute function audit()"
    );
    shop.other.run(&set_up).await;
    (shop, name)
}

/// Places an order after this statement. Returns the role of its commit.
async fn order(shop: &CommitShop, first: &str) -> Vec<String> {
    let session = "select session_user || ' ' || current_user";
    let before = shop.pool.text(session).await;
    assert_eq!(shop.book_anew(vec![sql(first), sql("insert into public.orders values (current_user)")]).await, 201);
    assert_eq!(shop.pool.text(session).await, before);
    shop.take_rows().await
}

#[tokio::test]
async fn a_closure_can_take_the_role_of_a_tenant() {
    let database = postgres::Server::shared().database().await;
    let (mut shop, name) = shop_with_roles(&database).await;
    let (plain, pooler) = (PostgresStore::new(database.pool(2).await), PgBouncer::start(&database));
    let strict = plain.clone().isolation(Isolation::Serializable);
    // Without prepared statements, which an older pooler loses.
    let set_ups = [
        (plain.clone(), database.url()),
        (plain.clone().hide_values(), database.url()),
        (strict.clone(), database.url()),
        (strict.clone().hide_values(), database.url()),
        (plain, pooler.url()),
        (strict, pooler.url()),
    ];
    for (store, url) in set_ups {
        (shop.store, shop.pool) = (Arc::new(store), Arc::new(single(url).await));
        for take in ["role", "session authorization", "search_path = pg_catalog; set local role"] {
            assert_eq!(order(&shop, &format!("set local {take} {name}_tenant")).await, ["tenant"]);
        }
    }
}

#[tokio::test]
async fn the_receipt_is_added_under_the_role_of_the_pool_or_else_under_that_of_the_closure() {
    let database = postgres::Server::shared().database().await;
    let (mut shop, name) = shop_with_roles(&database).await;
    shop.other.run(&format!("grant {name}_app, {name}_tenant to {name}_login")).await;
    shop.pool = Arc::new(single(&database.url().replace("postgres@", &format!("{name}_login@"))).await);
    assert_eq!(order(&shop, &format!("set local role {name}_app")).await, ["app"]);

    shop.other
        .run(&format!(
            "revoke usage on schema public from public; grant usage on schema public to {name}_app, {name}_tenant"
        ))
        .await;
    assert_eq!(shop.book_anew(vec![sql(&format!("set local role {name}_app")), Insert("seat")]).await, 201);
    shop.pool.run(&format!("set role {name}_app")).await;
    assert_eq!(order(&shop, &format!("set local role {name}_tenant")).await, ["seat", "tenant"]);
}

#[tokio::test]
async fn a_role_that_is_granted_while_the_service_runs_works_in_the_retry() {
    let database = postgres::Server::shared().database().await;
    let (mut shop, name) = shop_with_roles(&database).await;
    shop.other.run(&format!("alter role {name}_app login")).await;
    shop.pool = Arc::new(single(&database.url().replace("postgres@", &format!("{name}_app@"))).await);
    assert_eq!(order(&shop, "select 1").await, ["app"]);

    shop.other.run(&format!("grant {name}_tenant to {name}_app")).await;
    let script = vec![sql(&format!("set local role {name}_tenant")), Insert("seat")];
    shop.book("k", script.clone()).await;
    assert_eq!((shop.book("k", script).await, shop.take_rows().await), (201, vec!["seat".to_owned()]));
}
