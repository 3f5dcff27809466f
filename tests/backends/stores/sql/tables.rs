//! The table of every SQL store: creating, finding and reading it, and rejecting an invalid one.

use futures_util::future::join_all;
use support::{
    calls::{DAY, answer, assert_mentions, claim, claimed, completed, id, told},
    sql::{Home, Kind},
};
use tower_idempotency::{
    Store,
    store::{Claimed, StoreError},
};

#[tokio::test(flavor = "multi_thread")]
async fn ten_instances_may_migrate_at_the_same_time() {
    for home in Home::each().await {
        let pool = home.pool(12).await;
        let store = pool.store().named("keys_of_shop").unwrap();
        for outcome in join_all((0..10).map(|_| store.migrate())).await {
            outcome.unwrap();
        }
        store.migrate().await.unwrap();
        store.check().await.unwrap();
        claimed(&store, "k").await;
        assert_eq!(pool.number("select count(*) from keys_of_shop where status = 'STARTED'").await, 1);
    }
}

#[tokio::test]
async fn the_printed_statements_make_the_table_and_can_be_repeated() {
    for home in Home::each().await {
        let pool = home.pool(2).await;
        if home.kind == Kind::Sqlite {
            pool.run("pragma journal_mode = wal").await;
        }
        let store = pool.store().named("keys_of_shop").unwrap();
        for _ in 0..2 {
            pool.run(&store.ddl()).await;
        }
        store.check().await.unwrap();
        store.migrate().await.unwrap();
        claimed(&store, "k").await;
    }
}

#[tokio::test]
async fn a_name_that_is_not_an_identifier_is_refused() {
    for home in Home::each().await {
        let store = home.pool(1).await.store();
        for name in ["", "Upper", "a;drop table x", "a\"b", "a`b", "a.b", "1st", &"x".repeat(49)] {
            assert_mentions(&store.named(name).unwrap_err().to_string(), &[&format!("{name:?}")]);
        }
    }
}

#[tokio::test]
async fn a_missing_table_is_an_error_that_says_what_to_do_and_heals_without_a_restart() {
    for home in Home::each().await {
        let pool = home.pool(2).await;
        let store = pool.store();
        let assert_advised = |error: StoreError| {
            let advice = format!("{:?}Store::migrate", home.kind);
            assert!(error.is_unavailable() && told(&error).contains(&advice), "{}", told(&error));
            assert!(format!("{error:?}").contains(&advice), "a `main` that fails prints {error:?}");
        };
        assert_advised(store.check().await.unwrap_err());
        assert_advised(store.claim(&id("k"), &claim()).await.unwrap_err());
        store.migrate().await.unwrap();
        let token = claimed(&store, "k").await;
        pool.run("drop table idempotency_keys").await;
        assert_advised(store.claim(&id("k"), &claim()).await.unwrap_err());
        assert_advised(store.complete(&id("k"), token, &answer(""), DAY).await.unwrap_err());
        assert_advised(store.lookup(&id("k")).await.unwrap_err());
        assert_advised(store.purge(10).await.unwrap_err());
        store.migrate().await.unwrap();
        claimed(&store, "k").await;
    }
}

#[tokio::test]
async fn a_table_of_a_newer_format_or_of_somebody_else_is_refused_and_left_alone() {
    for home in Home::each().await {
        let pool = home.pool(2).await;
        pool.store().migrate().await.unwrap();
        let newer = match home.kind {
            Kind::MySql => "alter table idempotency_keys comment = 'tower-idempotency table format 2'",
            Kind::Postgres => "comment on table idempotency_keys is 'tower-idempotency table format 2'",
            Kind::Sqlite => {
                "drop view idempotency_keys_format;
                 create view idempotency_keys_format as select 2 as tower_idempotency_table_format"
            }
        };
        pool.run(newer).await;
        pool.run("create table theirs (a int)").await;
        for (table, terms) in [("idempotency_keys", ["format 2", "format 1"]), ("theirs", ["theirs", "`table`"])] {
            let store = pool.store().named(table).unwrap();
            let claimed = store.claim(&id("k"), &claim()).await.map(drop);
            for outcome in [store.check().await, store.migrate().await, claimed] {
                assert_mentions(&told(&outcome.unwrap_err()), &terms);
            }
            assert_eq!(pool.number(&format!("select count(*) from {table}")).await, 0);
        }
    }
}

#[tokio::test]
async fn a_table_that_was_copied_or_restored_without_what_tells_its_format_is_used() {
    for home in Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(2).await);
        claimed(&store, "k").await;
        pool.run(match home.kind {
            Kind::MySql => "alter table idempotency_keys comment = ''",
            Kind::Postgres => "comment on table idempotency_keys is null",
            Kind::Sqlite => "drop view idempotency_keys_format",
        })
        .await;
        let store = pool.store();
        store.check().await.unwrap();
        store.migrate().await.unwrap();
        assert!(matches!(store.claim(&id("k"), &claim()).await.unwrap(), Claimed::Existing(_)));
    }
}

#[tokio::test]
async fn an_operator_can_read_status_attempt_times_and_response_status() {
    for home in Home::each().await {
        let (store, pool) = (home.store(2).await, home.pool(1).await);
        let meaning = match home.kind {
            Kind::MySql => {
                "select column_comment from information_schema.columns where table_schema = database() and column_name = 'purge_at'"
            }
            Kind::Postgres => {
                "select col_description(attrelid, attnum) from pg_attribute
                 where attrelid = 'idempotency_keys'::regclass and attname = 'purge_at'"
            }
            Kind::Sqlite => "select sql from sqlite_schema where name = 'idempotency_keys'",
        };
        assert!(pool.text(meaning).await.contains("expired records"));
        let token = claimed(&store, "k").await;
        let lease_left = match home.kind {
            Kind::MySql => "timestampdiff(second, utc_timestamp(6), lease_until)",
            Kind::Postgres => "extract(epoch from lease_until - now())",
            Kind::Sqlite => "unixepoch(datetime(lease_until / 1000, 'unixepoch')) - unixepoch()",
        };
        let sql = format!(
            "select count(*) from idempotency_keys where scope = 'tenant' and idempotency_key = 'k' and attempt = 1
             and created_at <= updated_at and purge_at <= expires_at and length(request_hash) = 32
             and {lease_left} between 50 and 61"
        );
        assert_eq!(pool.number(&format!("{sql} and status = 'STARTED' and response_status is null")).await, 1);
        completed(&store, "k", token, "x").await;
        assert_eq!(pool.number(&format!("{sql} and status = 'COMPLETED' and response_status = 201")).await, 1);
    }
}
