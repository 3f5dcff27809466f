//! On a partitioned table of PostgreSQL, a statement about a record reads only the partition of that record.

use futures_util::future::join_all;
use support::{
    postgres::{Server, end_idle_sessions},
    sockets::PATIENCE,
    sql::SqlPool,
};
use tower_idempotency::{PostgresStore, Store};

use super::app::{CommitShop, Do::*, fail};

const PARTITIONS: i64 = 32;

#[tokio::test]
async fn neither_the_purge_nor_a_request_reads_every_partition() {
    let database = Server::shared().database().await;
    let admin = database.pool(1).await;
    // The pages that autovacuum reads would be counted too.
    let part = |n| {
        format!(
            "create table part_{n} partition of parts for values with (modulus {PARTITIONS}, remainder {n})
            with (autovacuum_enabled = off);"
        )
    };
    let (ddl, parts) = (PostgresStore::new(admin.clone()).ddl(), String::from_iter((0..PARTITIONS).map(part)));
    let set_up = format!(
        "{ddl} create table parts (like idempotency_keys including all) partition by hash (scope, idempotency_key); {parts}
        drop table idempotency_keys; alter table parts rename to idempotency_keys"
    );
    let first = database.pool(1).await;
    first.run(&set_up).await;
    let shop = CommitShop::with_receipts(database.pool(2).await, first, ()).await;
    let fill = "insert into idempotency_keys
        select 's', md5(n::text), 'COMPLETED', 1, md5(n::text)::uuid, '', 200, repeat('x', 400)::bytea, t, t, t, t, t
        from generate_series(1, 10000) n, lateral (select now() + (n - 1000.5) * interval '1 hour' as t) due;
        analyze idempotency_keys";
    shop.other.run(fill).await;
    let pages = async || {
        end_idle_sessions(&admin).await;
        admin
            .number(
                "select sum(heap_blks_hit + heap_blks_read)::text from pg_statio_user_tables where relname ~ '^part_'",
            )
            .await
    };

    // On a busy machine, a batch could exceed the default purge time, and its pages would be read again.
    let store = PostgresStore::new(database.pool(1).await).purge_time(PATIENCE);
    let before = pages().await;
    assert_eq!(store.purge(2000).await.unwrap(), 1000);
    let purged = pages().await;
    // Concurrent requests share batches.
    for concurrent in [1, 1, 1, 1, 8, 8, 8, 8] {
        join_all((0..concurrent).map(async |_| {
            assert_eq!(shop.book_anew(vec![Insert("seat")]).await, 201);
            assert_eq!(shop.book_anew(vec![fail()]).await, 422);
            assert_eq!(shop.transact(&uuid::Uuid::new_v4().to_string(), "select 1", 201).await, 201);
        }))
        .await;
    }
    let (per_record, per_request) = ((purged - before) / 1000, (pages().await - purged) / (36 * 3));
    println!("{per_record} pages for each purged record, and {per_request} for each request");
    assert!((1..10).contains(&per_record) && (1..PARTITIONS * 3 / 4).contains(&per_request));
}
