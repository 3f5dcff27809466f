//! A transaction's writes and its receipt commit together or not at all, whatever errors the closure ignores.

use std::{sync::Arc, time::Duration};

use futures_util::future::{join, select};
use support::{
    calls::{id, until},
    prelude::take_over_id,
    sql::Kind,
};
use tower_idempotency::{Attempt, IdempotencyLayer, OnAbandoned, StepError, TransactionError};

use super::app::{CommitShop, Do, Do::*, fail, respond, send, sql};

/// Sends a script three times with one key. Returns the rows, of which there are none unless a response is 201.
pub(super) async fn rows_of(shop: &CommitShop, script: Vec<Do>) -> Vec<String> {
    let key = uuid::Uuid::new_v4().to_string();
    let mut statuses = Vec::new();
    for _ in 0..3 {
        statuses.push(shop.book(&key, script.clone()).await);
    }
    let rows = shop.take_rows().await;
    let debits = rows.iter().filter(|row| *row == "debit").count();
    assert!(if statuses.contains(&201) { debits == 1 } else { rows.is_empty() }, "{script:?}: {statuses:?}, {rows:?}");
    rows
}

/// A batch that reports failed lines and goes on. One line fails within its savepoint, and one after it.
pub(super) fn batch(refused: usize, failing: usize) -> Vec<Do> {
    let or_fail = |fails: bool, part| if fails { fail() } else { part };
    let line = |line| {
        Try(vec![Nested(vec![or_fail(line == refused, Insert("payout"))]), or_fail(line == failing, sql("select 1"))])
    };
    vec![Insert("debit"), Nested((1..=4).map(line).collect())]
}

#[tokio::test]
async fn savepoints_of_which_sqlx_loses_count_commit_all_or_nothing() {
    for shop in CommitShop::each_guard().await {
        for (refused, failing) in (0..=4).flat_map(|refused| (0..=4).map(move |failing| (refused, failing))) {
            let rows = rows_of(&shop, batch(refused, failing)).await;
            // Only PostgreSQL aborts a transaction after a statement.
            if failing == 0 || failing == refused || shop.kind() != Kind::Postgres {
                assert_eq!(rows.len(), if refused == 0 { 5 } else { 4 });
            }
        }
        rows_of(&shop, vec![Insert("debit"), Try(vec![Nested(vec![CancelBegin])]), Try(vec![Insert("payout")])]).await;
        rows_of(&shop, vec![Insert("debit"), CancelBegin, Try(vec![sql("select 1")]), Try(vec![Insert("payout")])])
            .await;
    }
}

#[tokio::test]
async fn the_closure_cannot_end_its_transaction() {
    for shop in CommitShop::each().await {
        let own = match shop.kind() {
            Kind::Postgres => "commit and chain",
            Kind::MySql => "truncate table writes",
            Kind::Sqlite => "insert or rollback into writes values (null)",
        };
        for ending in ["commit", "rollback", "rollback; begin", own] {
            let rows = rows_of(&shop, vec![Insert("debit"), Try(vec![sql(ending)]), Try(vec![Insert("payout")])]).await;
            assert!(rows.is_empty() || rows == ["debit", "payout"], "{ending}: {rows:?}");
        }
    }
}

#[tokio::test]
async fn a_refusal_after_the_transaction_was_lost_is_not_remembered() {
    for shop in CommitShop::each_guard().await {
        let lose = match shop.kind() {
            Kind::MySql => "kill connection_id()",
            Kind::Postgres | Kind::Sqlite => "rollback",
        };
        assert_eq!(shop.book("k", vec![Try(vec![sql(lose)]), Refuse]).await, 422);
    }
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn an_ignored_deadlock_commits_nothing() {
    let database = support::mysql::Server::shared().database().await;
    let (pool, other) = (database.pool(1).await, database.pool(4).await);
    let shop = CommitShop::create(pool, other.clone(), database).await;
    shop.store.migrate_receipts().await.unwrap();
    let rows = Vec::from_iter((1..=200).map(|id| format!("({id}, 0)"))).join(", ");
    shop.other.run(&format!("create table locks (id int primary key, n int); insert into locks values {rows}")).await;
    let lock = |id| format!("update locks set n = n + 1 where id {id}");

    // The server ends the transaction that has changed less.
    let mut rival = other.begin().await.unwrap();
    sqlx::raw_sql(sqlx::AssertSqlSafe(lock("> 2"))).execute(&mut *rival).await.unwrap();
    let victim = vec![Insert("debit"), sql(&lock("= 1")), Try(vec![sql(&lock("= 100"))]), Try(vec![Insert("payout")])];
    let win = async {
        let waits =
            "select count(*) from information_schema.processlist where db = database() and info like 'update%100'";
        until("the victim waits", || async { (shop.other.number(waits).await == 1).then_some(()) }).await;
        sqlx::raw_sql(sqlx::AssertSqlSafe(lock("= 1"))).execute(&mut *rival).await.unwrap();
        rival.rollback().await.unwrap();
    };
    assert_ne!(join(shop.book("k", victim.clone()), win).await.0, 201);
    assert_eq!(shop.take_rows().await, [""; 0]);
    assert_eq!(shop.book("k", victim).await, 201);
    assert_eq!(shop.take_rows().await, ["debit", "payout"]);
}

#[tokio::test]
async fn a_step_within_the_transaction_fails_and_nothing_commits_in_any_set_up() {
    for shop in CommitShop::each().await {
        let plain = IdempotencyLayer::new(Arc::clone(&shop.store)).store_timeout(Duration::from_secs(60));
        for layer in [shop.layer(), plain.on_abandoned(OnAbandoned::Rerun)] {
            let own = shop.clone();
            let handler =
                async move |attempt| respond(own.pool.commit(&attempt, "book", &[Insert("debit"), Item]).await);
            assert_eq!((send(layer, "k", handler).await, shop.take_rows().await.len()), (500, 0));
        }
    }
}

#[tokio::test]
async fn a_run_that_has_lost_its_key_neither_commits_nor_refuses() {
    for shop in CommitShop::each_guard().await {
        for (key, ending) in [("commits", Insert("payout")), ("refuses", Refuse)] {
            let handler = async move |shop: CommitShop, attempt: Attempt| {
                take_over_id(&shop.store, &id(key)).await;
                respond(shop.pool.commit(&attempt, "book", &[Insert("debit"), ending]).await)
            };
            assert_eq!((shop.post(key, handler).await, shop.take_rows().await.len()), (500, 0));
        }
    }
}

#[tokio::test]
async fn a_dropped_call_rolls_back_and_restores_its_connection() {
    for shop in CommitShop::each_guard().await {
        let handler = async |shop: CommitShop, attempt: Attempt| {
            // Each round lets the call come further.
            for polls in 0..50 {
                let call = shop.pool.commit(&attempt, "book", &[Insert("debit"), Hang]);
                select(call, Box::pin(tokio::time::sleep(Duration::from_micros(200 * polls)))).await;
                assert_eq!(shop.take_rows().await, [""; 0]);
            }
            respond(shop.pool.commit(&attempt, "book", &[Insert("debit")]).await)
        };
        assert_eq!((shop.post("k", handler).await, shop.take_rows().await.len()), (201, 1));
    }
}

#[tokio::test]
async fn the_error_for_a_transaction_that_has_ended_early_is_transient() {
    // An XA transaction rejects `rollback`.
    for shop in CommitShop::each_guard().await.filter(|shop| shop.kind() != Kind::MySql) {
        for (key, last) in [("booked", sql("select 1")), ("refused", Refuse)] {
            let handler = async move |shop: CommitShop, attempt: Attempt| {
                let ended = shop.pool.commit(&attempt, "book", &[Try(vec![sql("rollback")]), last]).await;
                let Err(StepError::Failed(error)) = ended else { panic!("{ended:?}") };
                let error = TransactionError::from(error);
                assert!(error.is_transient(), "{error:?}");
                error
            };
            assert_eq!(shop.post(key, handler).await, 503);
        }
    }
}
