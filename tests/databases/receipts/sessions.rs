//! Receipts keep their guarantees under any session settings.

use std::time::Duration;

use support::{
    calls::{answer, claim, claimed, id},
    sql::Kind,
};
use tower_idempotency::{
    IdempotencyKey, Scope, Store,
    store::{Fenced, Lease, RecordId, Token},
};

use super::app::ReceiptShop;

const EXPIRED: Lease = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };

/// The statement refuses every receipt under this setting, because it turns foreign keys off.
pub(super) const REPLICA: &str = "set session_replication_role = replica";

fn settings(kind: Kind) -> &'static [&'static str] {
    match kind {
        Kind::Postgres => &[
            REPLICA,
            "set search_path = ''",
            "create function public.now() returns timestamptz language sql as 'select timestamptz ''epoch''';
             set search_path = public, pg_catalog",
            "create temp table idempotency_keys (n int); create temp table idempotency_keys_receipts (n int)",
            "set timezone = 'Pacific/Kiritimati'; set datestyle = 'SQL, DMY'",
            "set client_encoding = 'LATIN1'",
            "set standard_conforming_strings = off; set bytea_output = escape; set transform_null_equals = on",
        ],
        Kind::MySql => &[
            "set sql_mode = '', foreign_key_checks = 0",
            "set sql_mode = '', foreign_key_checks = 0, unique_checks = 0",
            "set sql_mode = 'ANSI,NO_BACKSLASH_ESCAPES,HIGH_NOT_PRECEDENCE,PAD_CHAR_TO_FULL_LENGTH'",
            "set sql_mode = '' /*M!100600 , sql_mode = 'ORACLE,EMPTY_STRING_IS_NULL' */",
            "set time_zone = '-12:00'",
            "set names latin1",
            "set names binary",
            "set character_set_connection = utf16",
            "set sql_select_limit = 0, sql_safe_updates = 1",
            "set timestamp = 1000000000",
            "set timestamp = 2147000000",
        ],
        Kind::Sqlite => &[
            "pragma foreign_keys = off; pragma ignore_check_constraints = on; pragma defer_foreign_keys = on",
            "pragma read_uncommitted = on; pragma recursive_triggers = on; pragma trusted_schema = off",
            "create temp table idempotency_keys (n int); create temp table idempotency_keys_receipts (n int)",
        ],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_statement_fences_or_refuses_under_any_setting_of_its_session() {
    for shop in ReceiptShop::each().await {
        let (kind, store) = (shop.pool.kind(), &shop.store);
        assert!(store.keeps_receipts().await.unwrap());
        for (at, setting) in settings(kind).iter().enumerate() {
            // Used by one transaction at a time, and not by the store.
            let application = ReceiptShop::open(&shop.url).pool.single();
            application.run(setting).await;
            let commits = async |id: &RecordId, token, name: &str| {
                let begin = match kind {
                    Kind::MySql => "start transaction",
                    Kind::Postgres => "begin; set constraints all deferred",
                    Kind::Sqlite => "begin",
                };
                let mut tx = application.start(begin.to_owned()).await.unwrap();
                let executed =
                    tx.execute(store.receipt_statement(id, token, &name.repeat(32), &answer("é")).unwrap()).await;
                executed.and(tx.commit().await).is_ok()
            };
            for scope in ["", "Łukasz 🦀"] {
                let (id, old) =
                    (RecordId::new(Scope::new(scope), IdempotencyKey::new(&at.to_string()).unwrap()), claim());
                assert!(!commits(&id, old.token, "a").await, "{setting}: no record");
                let _ = store.claim(&id, &old).await.unwrap();
                assert!(!commits(&id, Token::random(), "a").await, "{setting}: another token");
                assert_eq!(commits(&id, old.token, "a").await, *setting != REPLICA, "{setting}: {scope}");
                assert!(!commits(&id, old.token, "a").await, "{setting}: the same name");
                let new = claim().replacing(old.token);
                assert_eq!(store.replace_token(&id, &new).await.unwrap(), Fenced::Applied);
                assert!(!commits(&id, old.token, "b").await, "{setting}: the old token");
                let expected = Vec::from_iter((*setting != REPLICA).then(|| answer("é")));
                assert_eq!(store.receipts(&id, new.token).await.unwrap(), Some(expected), "{setting}");
                let _ = store.renew(&id, new.token, EXPIRED, None).await.unwrap();
                assert!(!commits(&id, new.token, "b").await, "{setting}: expired");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_of_an_expired_key_removes_its_receipts() {
    for shop in ReceiptShop::each().await {
        for is_completed in [false, true, false] {
            let token = claimed(&shop.store, "k").await;
            assert_eq!(shop.count_receipts().await, 0);
            shop.prepare("k", token).await.unwrap().commit().await.unwrap();
            let expired = if is_completed {
                shop.store.complete(&id("k"), token, &answer("paid"), Duration::ZERO).await
            } else {
                shop.store.renew(&id("k"), token, EXPIRED, None).await
            };
            assert_eq!(expired.unwrap(), Fenced::Applied);
        }
    }
}

#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
async fn a_store_on_mysql_reads_and_removes_all_receipts_under_the_settings_of_its_pool() {
    use sqlx::{AssertSqlSafe, mysql::MySqlPoolOptions};
    use tower_idempotency::MySqlStore;

    let shop = ReceiptShop::on(Kind::MySql).await;
    let pool = MySqlPoolOptions::new().after_connect(|connection, _| {
        let set = AssertSqlSafe("set sql_select_limit = 1, foreign_key_checks = 0, unique_checks = 0");
        Box::pin(async move { sqlx::raw_sql(set).execute(connection).await.map(drop) })
    });
    let store = MySqlStore::new(pool.connect(&shop.url).await.unwrap());
    assert!(store.keeps_receipts().await.unwrap());
    for ending in ["release", "claim", "purge"] {
        let (token, mut tx) = (claimed(&store, ending).await, shop.begin("k").await.unwrap());
        for name in ["a", "b"] {
            let statement = store.receipt_statement(&id(ending), token, &name.repeat(32), &answer(name));
            tx.execute(statement.unwrap()).await.unwrap();
        }
        tx.commit().await.unwrap();
        assert_eq!(store.receipts(&id(ending), token).await.unwrap().unwrap().len(), 2);
        if ending == "release" {
            assert_eq!(store.release(&id(ending), token).await.unwrap(), Fenced::Applied);
        } else {
            let _ = store.renew(&id(ending), token, EXPIRED, None).await.unwrap();
        }
        match ending {
            "claim" => drop(claimed(&store, ending).await),
            "purge" => assert_eq!(store.purge(10).await.unwrap(), 1),
            _ => {}
        }
        assert_eq!(shop.count_receipts().await, 0, "{ending}");
    }
}
