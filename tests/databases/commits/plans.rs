//! A connection of PostgreSQL keeps no sequential scan that it has planned while the key table was nearly empty.

use futures_util::future::join_all;
use support::{
    calls::{LONG, claim, claimed, completed, id},
    postgres::{Server, end_idle_sessions},
    sql::SqlPool,
};
use tower_idempotency::{
    Store,
    store::{Claimed, Fenced},
};
use uuid::Uuid;

use super::app::{CommitShop, Do::Insert, fail};

const RECORDS: i64 = 50_000;

/// Sends each kind of request and store call, alone and in batches.
async fn traffic(shop: &CommitShop) {
    for concurrent in [1, 6] {
        join_all((0..concurrent).map(async |_| {
            assert_eq!(shop.book_anew(vec![Insert("seat")]).await, 201);
            assert_eq!(shop.book_anew(vec![fail()]).await, 422);
            assert_eq!(shop.transact(&Uuid::new_v4().to_string(), "select 1", 201).await, 201);
            let (store, key) = (&shop.store, Uuid::new_v4().to_string());
            let token = claimed(store, &key).await;
            assert_eq!(store.renew(&id(&key), token, LONG, None).await.unwrap(), Fenced::Applied);
            assert_eq!(store.receipts(&id(&key), token).await.unwrap().unwrap().len(), 0);
            completed(store, &key, token, "x").await;
            assert!(matches!(store.claim(&id(&key), &claim()).await.unwrap(), Claimed::Existing(_)));
            assert!(store.lookup(&id(&key)).await.unwrap().is_some());
            assert_eq!(store.forget(&id(&key), token).await.unwrap(), Fenced::Applied);
        }))
        .await;
    }
}

fn fill(records: i64) -> String {
    format!(
        "insert into idempotency_keys
        select 's', gen_random_uuid(), 'COMPLETED', 1, gen_random_uuid(), '', 200, 'x', t, t, t, t, t
        from generate_series(1, {records}), lateral (select now() + interval '1 day' as t) due"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_was_vacuumed_with_few_records_is_not_scanned_after_it_has_grown() {
    for (records, has_old_functions) in [(2, false), (10, true)] {
        let database = Server::shared().database().await;
        let admin = database.pool(1).await;
        if has_old_functions {
            admin.store().migrate_receipts().await.unwrap();
            admin.run("alter function idempotency_keys_complete_1 reset enable_seqscan").await;
            admin.run("alter function idempotency_keys_receipt_1 reset all set work_mem = 7000").await;
        }
        let shop = CommitShop::with_receipts(database.pool(2).await, database.pool(2).await, ()).await;
        let own = "select count(*) from pg_proc where 'work_mem=7000' = any(proconfig)";
        assert_eq!(admin.number(own).await, i64::from(has_old_functions), "an administrator's setting stays");
        admin.run("alter table idempotency_keys set (autovacuum_enabled = off)").await;
        admin.run(&fill(records)).await;
        admin.run("vacuum analyze idempotency_keys").await;
        // A connection keeps the plan of a statement after its fifth execution.
        for _ in 0..12 {
            traffic(&shop).await;
            admin.run("delete from idempotency_keys where scope <> 's'").await;
            admin.run("vacuum analyze idempotency_keys").await;
        }
        traffic(&shop).await;
        admin.run(&fill(RECORDS)).await;
        traffic(&shop).await;
        end_idle_sessions(&admin).await;
        let scanned = "select seq_tup_read from pg_stat_user_tables where relname = 'idempotency_keys'";
        let scanned = admin.number(scanned).await;
        assert!(scanned < RECORDS, "after a vacuum at {records} records, sequential scans have read {scanned} rows");
    }
}

/// The server compiles an expensive plan for each execution, which takes a hundred times as long as running it.
#[tokio::test(flavor = "multi_thread")]
async fn a_scan_in_a_trigger_is_not_compiled_in_the_functions_of_the_store() {
    let database = Server::shared().database().await;
    let shop = CommitShop::with_receipts(database.pool(2).await, database.pool(2).await, ()).await;
    let trigger = r"
        create function audit() returns trigger language plpgsql as $$ begin
            assert current_setting('enable_seqscan') = 'on' or current_setting('jit') = 'off'; return null;
        end $$;
        create trigger audit after update on idempotency_keys for each row execute function audit();
        create trigger audit after insert on idempotency_keys_receipts for each row execute function audit()";
    shop.other.run(trigger).await;
    assert_eq!(shop.book_anew(vec![Insert("seat")]).await, 201);
    assert_eq!(shop.transact("k", "select 1", 201).await, 201);
}
