//! PostgreSQL's migrations repair a table one at a time, and give up a repair that has no effect.

use sqlx::PgPool;
use support::{
    calls::{assert_mentions, told, until},
    postgres::{Database, Server},
    sql::SqlPool,
};

const DAMAGE: &str = "alter table idempotency_keys alter created_at drop default";

/// Damages the table, and makes the server run these statements after each repair of that damage.
async fn damaged(database: &Database, after_repair: &str) -> PgPool {
    let pool = database.pool(4).await;
    pool.store().migrate_receipts().await.unwrap();
    pool.run(&format!(
        "{DAMAGE};
         create function react() returns event_trigger language plpgsql as $$ begin
             if (select atthasdef from pg_attribute
                 where attrelid = 'idempotency_keys'::regclass and attname = 'created_at')
             then {after_repair}; end if;
         end $$;
         create event trigger react on ddl_command_end when tag in ('ALTER TABLE') execute function react()"
    ))
    .await;
    pool
}

/// Otherwise one instance could drop the invalid index that another is still building.
#[tokio::test]
async fn a_repair_holds_a_lock_for_which_other_instances_wait() {
    let database = Server::shared().database().await;
    let note_locks = "insert into held select classid::int8 << 32 | objid::int8 from pg_locks \
        join pg_database d on d.oid = database where locktype = 'advisory' and datname = current_database()";
    let pool = damaged(&database, note_locks).await;
    pool.run("create table held (id int8)").await;
    pool.store().migrate().await.unwrap();
    assert_eq!(pool.number("select count(*) from held").await, 1);

    pool.run(DAMAGE).await;
    let other_instance = pool.hold("select pg_advisory_xact_lock(id) from held").await;
    // A migration rolls back after each try to get the lock.
    let tries = format!(
        "select count(*) from pg_stat_activity \
         where datname = current_database() and query like '%rollback' and query_start > '{}'",
        pool.text("select now()").await
    );
    let store = database.pool(2).await.store();
    let migration = tokio::spawn(async move { store.migrate().await });
    until("it has tried", async || (pool.number(&tries).await > 0 || migration.is_finished()).then_some(())).await;
    pool.store().check().await.expect_err("the repair has not waited");
    drop(other_instance);
    migration.await.unwrap().unwrap();
    pool.store().check().await.unwrap();
}

#[tokio::test]
async fn a_repair_that_has_no_effect_is_given_up() {
    let database = Server::shared().database().await;
    // The trigger stops eventually, so a migration without a limit fails this test instead of hanging.
    let pool = damaged(&database, &format!("if nextval('repairs') < 50 then {DAMAGE}; end if")).await;
    pool.run("create sequence repairs").await;
    assert_mentions(&told(&pool.store().migrate().await.unwrap_err()), &["created_at", "no effect"]);
}
