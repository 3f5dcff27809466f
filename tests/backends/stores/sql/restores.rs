//! After a table was swapped, emptied or restored, `check` names what is wrong and a migration repairs it.

use std::sync::Arc;

use support::{
    calls::{answer, assert_mentions, claim, claimed, id, told},
    sql::{Home, Kind, SqlPool, SqlStore},
};
use tower_idempotency::{Store, store::Claimed};

/// The terms of the error about receipts that no longer follow their records.
pub(super) const UNTIED: &[&str] = &["receipts", "records"];

/// Claims a key and commits a receipt for it.
async fn book(store: &Arc<dyn SqlStore>, pool: &dyn SqlPool, key: &str) {
    let token = claimed(store, key).await;
    assert!(store.keeps_receipts().await.unwrap());
    let statement = store.receipt_statement(&id(key), token, &"ab".repeat(16), &answer(key)).unwrap();
    let placeholder = if pool.kind() == Kind::Postgres { "$1" } else { "?" };
    pool.run(&statement.sql.replace(placeholder, &format!("'{}'", statement.parameter))).await;
}

async fn count_purge_indexes(pool: &dyn SqlPool, table: &str) -> i64 {
    let count = match pool.kind() {
        Kind::MySql => {
            "information_schema.statistics where table_schema = database() and table_name = '{t}' and column_name = 'purge_at'"
        }
        Kind::Postgres => "pg_indexes where tablename = '{t}' and indexdef like '%(purge_at)'",
        Kind::Sqlite => "sqlite_schema where type = 'index' and tbl_name = '{t}' and sql like '%purge_at%'",
    };
    pool.number(&format!("select count(*) from {count}").replace("{t}", table)).await
}

/// Each change, with terms of the error of `check`, and whether the earlier record is still there.
fn changes(kind: Kind) -> Vec<(&'static str, &'static [&'static str], bool)> {
    let mut changes: Vec<(_, &[&str], _)> = vec![
        ("alter table {t} rename to {t}_old; {ddl} insert into {t} select * from {t}_old", UNTIED, true),
        ("alter table {t} rename to {t}_old; alter table {t}_receipts rename to {t}_receipts_old", &["missing"], false),
        (
            "create table {t}_new as select * from {t}; alter table {t} rename to {t}_old; alter table {t}_new rename to {t}",
            &["unique"],
            true,
        ),
        (
            "alter table {t}_receipts rename to {t}_x; create table {t}_receipts as select * from {t}_x",
            &["unique"],
            true,
        ),
        ("drop table {t}_receipts", &["_receipts"], true),
    ];
    changes.extend(match kind {
        Kind::MySql => vec![
            ("alter table {t}_receipts drop foreign key {t}_record; truncate {t}", UNTIED, false),
            ("create table {t}_new like {t}; insert into {t}_new select * from {t}; rename table {t} to {t}_old, {t}_new to {t}", UNTIED, true),
        ],
        Kind::Postgres => vec![
            ("drop table {t} cascade; {ddl}", UNTIED, false),
            ("alter table {t} alter created_at drop default", &["default"], true),
        ],
        Kind::Sqlite => vec![("drop table {t}; {ddl}", UNTIED, false)],
    });
    changes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_store_names_a_swapped_table_and_works_again_after_a_migration_elsewhere() {
    for home in Home::each().await {
        let pool = home.pool(3).await;
        for (at, (change, terms, has_record)) in changes(home.kind).into_iter().enumerate() {
            println!("{change}");
            let table = format!("keys{at}");
            let running = pool.store().named(&table).unwrap();
            running.migrate_receipts().await.unwrap();
            book(&running, &*pool, "before").await;
            pool.run(&change.replace("{t}", &table).replace("{ddl}", &running.ddl())).await;
            let error = told(&running.check().await.unwrap_err());
            assert_mentions(&error, &[terms, &["migrate"]].concat());

            let migrated = pool.store().named(&table).unwrap().migrate_receipts().await;
            if home.kind == Kind::Sqlite && change.contains("as select") {
                // The copy has lost its row ids and its constraints, which SQLite cannot add to a table.
                let advice = told(&migrated.unwrap_err());
                assert!(advice.contains("copy") && !advice.contains("create unique index"), "{advice}");
                continue;
            }
            migrated.unwrap();
            running.check().await.unwrap();
            assert_eq!(count_purge_indexes(&*pool, &table).await, 1);
            assert_eq!(
                matches!(running.claim(&id("before"), &claim()).await.unwrap(), Claimed::Existing(_)),
                has_record
            );
            book(&running, &*pool, "after").await;
            let receipts = format!("select count(*) from {table}_receipts where idempotency_key = 'after'");
            assert_eq!(pool.number(&receipts).await, 1);
            // The read makes this connection load the new schema, which SQLite does not do for a table in a trigger.
            pool.run(&format!("{receipts}; delete from {table} where idempotency_key = 'after'")).await;
            assert_eq!(pool.number(&receipts).await, 0);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receipts_count_again_when_their_records_come_back_after_the_migration() {
    for home in Home::each().await {
        let pool = home.pool(3).await;
        let store = pool.store();
        store.migrate_receipts().await.unwrap();
        book(&store, &*pool, "k").await;
        pool.run(&format!("alter table idempotency_keys rename to backup; {}", store.ddl())).await;
        // It must not conclude that there are no receipts, and release keys that have some.
        assert_mentions(&told(&pool.store().keeps_receipts().await.unwrap_err()), UNTIED);
        pool.store().migrate().await.unwrap();
        pool.run("insert into idempotency_keys select * from backup").await;
        let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
        assert_eq!(store.receipts(&id("k"), token).await.unwrap(), Some(vec![answer("k")]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_with_a_key_in_two_rows_is_named_and_keeps_both() {
    for home in Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(2).await);
        claimed(&store, "k").await;
        pool.run(
            "alter table idempotency_keys rename to backup;
             create table idempotency_keys as select * from backup union all select * from backup",
        )
        .await;
        for outcome in [store.migrate().await, store.check().await] {
            assert!(told(&outcome.unwrap_err()).contains("unique key"));
        }
        assert_eq!(pool.number("select count(*) from idempotency_keys").await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_message_advises_an_empty_table_in_place_of_one_with_keys() {
    for home in Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(2).await);
        pool.run("alter table idempotency_keys rename to backup; create table theirs (a int)").await;
        for store in [store.named("theirs").unwrap(), store] {
            let error = told(&store.check().await.unwrap_err());
            assert!(
                error.contains("retries") && error.contains("empty table") && !error.contains("another table"),
                "{error}"
            );
        }
    }
}

#[cfg(all(unix, feature = "sqlite"))]
#[tokio::test]
async fn a_running_store_on_sqlite_names_a_file_that_was_replaced() {
    let folder = support::sqlite::Folder::new();
    let (store, backup) =
        (tower_idempotency::SqliteStore::open(folder.file()).await.unwrap(), folder.path().join("backup"));
    std::fs::copy(folder.file(), &backup).unwrap();
    std::fs::rename(backup, folder.file()).unwrap();
    assert!(told(&store.check().await.unwrap_err()).contains("replaced"));
}

/// Version 0.1.1 reuses the row of an expired record for the next claim, with a new `created_at`.
#[tokio::test(flavor = "multi_thread")]
async fn the_receipts_of_an_earlier_record_in_the_same_row_do_not_count() {
    for home in Home::each().await {
        let pool = home.pool(3).await;
        let store = pool.store();
        store.migrate_receipts().await.unwrap();
        book(&store, &*pool, "k").await;
        pool.run("update idempotency_keys set created_at = lease_until").await;
        let token = store.lookup(&id("k")).await.unwrap().unwrap().token;
        assert_eq!(store.receipts(&id("k"), token).await.unwrap(), Some(vec![]));
    }
}

/// A schema file, such as that of Rails, can omit a table's constraints.
#[cfg(feature = "sqlite")]
#[tokio::test(flavor = "multi_thread")]
async fn the_statement_in_the_error_repairs_a_sqlite_table_that_lacks_only_its_unique_key() {
    for key in ["unique (scope, idempotency_key)", "primary key (scope, idempotency_key, created_at, name_hash)"] {
        let folder = support::sqlite::Folder::new();
        let pool = folder.pool().await;
        let ddl = pool.store().ddl() + &tower_idempotency::SqliteStore::new(pool.clone()).receipts_ddl();
        pool.run(&ddl.replace(key, "check (true)").replace(", without rowid", "")).await;
        let store = pool.store();
        let [checked, migrated] = [store.check().await, store.migrate().await].map(|it| told(&it.unwrap_err()));
        let statement = migrated.split('`').find(|it| it.starts_with("create unique index")).expect(&migrated);
        assert!(checked.contains("create unique index") && !migrated.contains("copy"), "{checked}; {migrated}");

        pool.run(statement).await;
        store.migrate_receipts().await.unwrap();
        store.check().await.unwrap();
        book(&store, &pool, "k").await;
        let Claimed::Existing(record) = store.claim(&id("k"), &claim()).await.unwrap() else { panic!("it runs twice") };
        support::calls::completed(&store, "k", record.token, "paid").await;
    }
}
