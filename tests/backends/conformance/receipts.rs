//! The cases about receipts: each SQL store passes them, and they catch each of many wrong stores.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::{FutureExt, future::BoxFuture};
use sqlx::{AssertSqlSafe, Database, Encode, Executor, IntoArguments, Pool, Type};
use support::sql::SqlPool;
use tokio::time::timeout;
use tower_idempotency::{
    Store,
    store::{ReceiptStatement, RecordId, StoreError},
    testing::{self, Application, ApplicationTransaction},
};

use super::bank::{Bank, Overriding};

type Case = for<'a> fn(&'a dyn Application) -> BoxFuture<'a, ()>;

macro_rules! flaws {
    ($($case:ident: $($flaw:literal),+;)*) => {
        &[$((stringify!($case), |application| testing::$case(application).boxed(), &[$($flaw),+])),*]
    };
}

/// Each case, and the flaws that it must notice.
const FLAWS: &[(&str, Case, &[&str])] = flaws! {
    a_new_record_has_no_receipts: "denies receipts", "empty looks lost";
    committed_receipts_are_byte_identical: "cuts names", "reencodes text", "finds nothing";
    a_large_receipt_is_refused_or_kept_whole: "cuts receipts";
    the_sql_of_a_receipt_contains_no_data: "puts data into the SQL";
    a_receipt_counts_only_with_its_commit: "writes outside the transaction";
    a_receipt_needs_the_token_of_an_existing_record: "adds with any token", "inserts nothing silently";
    a_name_commits_only_once: "overwrites", "completion frees names";
    of_two_transactions_with_one_name_exactly_one_commits: "names from the snapshot", "statement locks nothing";
    each_record_has_its_own_receipts: "ignores the scope";
    the_holder_of_an_abandoned_record_may_add_and_read_receipts: "lease end fences", "lease end hides";
    a_renewal_neither_fails_a_transaction_nor_changes_a_receipt: "renewal conflicts", "steps overwrite receipts";
    receipts_are_read_only_with_the_token_of_an_unfinished_record:
        "reads with any token", "reads after the completion", "lost looks empty", "finds with any token";
    a_record_that_is_created_anew_has_no_receipts: "expiry keeps receipts";
    a_takeover_keeps_the_receipts_and_fences_the_old_token:
        "takeover forgets receipts", "names per token", "adds with any token";
    no_receipt_commits_after_a_takeover: "token from the snapshot", "takeover does not wait", "statement locks nothing";
    no_receipt_commits_after_a_release: "token from the snapshot", "release does not wait";
    a_new_token_keeps_the_steps_and_receipts_and_fences_the_old_one:
        "new token forgets steps", "new token forgets receipts", "new token keeps the lease", "names per token";
    a_repeated_new_token_is_applied_and_changes_nothing: "repeated new token is lost", "repeated new token renews";
    a_new_token_needs_the_old_token_of_an_unfinished_record: "new token is unfenced", "new token creates";
    no_receipt_commits_after_a_new_token: "token from the snapshot", "new token does not wait";
    a_new_token_that_waits_delays_no_other_record: "new token holds the connection";
};

#[tokio::test(start_paused = true)]
async fn a_right_store_passes_with_its_own_methods_and_with_the_defaults() {
    for (_, case, _) in FLAWS {
        case(&Overriding(Bank::new(None), Default::default())).await;
        case(&Bank::new(None)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_flaw_of_receipts_is_noticed_by_the_case_that_is_meant_for_it() {
    let mut unnoticed = Vec::new();
    for (name, case, flaws) in FLAWS {
        for flaw in *flaws {
            let store = Overriding(Bank::new(Some(flaw)), Default::default());
            let checked = timeout(Duration::from_secs(3600), tokio::spawn(async move { case(&store).await }));
            if checked.await.expect("a case ends, whatever the store does").is_ok() {
                unnoticed.push((flaw, name));
            }
        }
    }
    assert!(unnoticed.is_empty(), "{unnoticed:#?}");
}

/// An application with a table of its own. `begin` begins its transactions.
struct Shop<DB: Database> {
    store: Arc<dyn Store>,
    pool: Pool<DB>,
    begin: String,
}

struct Booking<DB: Database>(sqlx::Transaction<'static, DB>);

#[async_trait]
impl<DB: Database> Application for Shop<DB>
where
    Booking<DB>: ApplicationTransaction,
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
{
    fn store(&self) -> &dyn Store {
        &*self.store
    }

    async fn begin(&self) -> Box<dyn ApplicationTransaction> {
        let mut tx = self.pool.begin_with(AssertSqlSafe(self.begin.clone())).await.unwrap();
        sqlx::raw_sql("select count(*) from orders").execute(&mut *tx).await.unwrap();
        Box::new(Booking(tx))
    }
}

#[async_trait]
impl<DB: Database> ApplicationTransaction for Booking<DB>
where
    for<'c> &'c mut DB::Connection: Executor<'c, Database = DB>,
    String: for<'q> Encode<'q, DB> + Type<DB>,
    DB::Arguments: IntoArguments<DB>,
{
    async fn execute(&mut self, statement: ReceiptStatement) -> Result<(), StoreError> {
        let query = sqlx::query(AssertSqlSafe(statement.sql)).bind(statement.parameter);
        query.execute(&mut *self.0).await.map(drop).map_err(StoreError::unavailable)
    }

    async fn commit(self: Box<Self>) -> Result<(), StoreError> {
        self.0.commit().await.map_err(StoreError::unavailable)
    }
}

async fn count<DB: Database>(shop: &Shop<DB>, id: &RecordId) -> usize
where
    Pool<DB>: SqlPool,
{
    let (scope, key) = (id.scope().as_str(), id.key().as_str());
    let select =
        format!("select 'r' from idempotency_keys_receipts where scope = '{scope}' and idempotency_key = '{key}'");
    shop.pool.column(&select, 0).await.len()
}

macro_rules! shop {
    ($new:expr, $pool:expr, $begin:expr) => {{
        let pool = $pool;
        let store = $new(pool.clone());
        store.migrate_receipts().await.unwrap();
        sqlx::raw_sql("create table orders (name text)").execute(&pool).await.unwrap();
        Shop { store: Arc::new(store), pool, begin: $begin.to_owned() }
    }};
}

/// All cases run at repeatable read. The other levels get those that have a transaction open during another call.
macro_rules! on_server {
    ($server:ident, $database:ident, $store:ident, $place:expr, $begin:literal) => {
        mod $server {
            use super::*;

            async fn shop(level: &str) -> Shop<sqlx::$database> {
                let pool = $place.await.pool(3).await;
                shop!(tower_idempotency::$store::new, pool, format!($begin, level))
            }

            tower_idempotency::receipt_tests!(shop("repeatable read").await, count);

            #[tokio::test(flavor = "multi_thread")]
            async fn the_fence_holds_at_read_committed() {
                race(&shop("read committed").await).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn the_fence_holds_at_serializable() {
                race(&shop("serializable").await).await;
            }
        }
    };
}

on_server!(
    mysql,
    MySql,
    MySqlStore,
    support::mysql::Server::shared().lasting_database(),
    "set transaction isolation level {}; begin"
);
on_server!(postgres, Postgres, PostgresStore, support::postgres::schema(), "begin isolation level {}");

mod sqlite {
    use super::*;
    use support::sqlite::{Folder, patient};

    tower_idempotency::receipt_tests!(shop!(patient, Folder::new().into_pool().await, "begin immediate"), count);
}

async fn race(shop: &dyn Application) {
    testing::of_two_transactions_with_one_name_exactly_one_commits(shop).await;
    testing::a_renewal_neither_fails_a_transaction_nor_changes_a_receipt(shop).await;
    testing::no_receipt_commits_after_a_takeover(shop).await;
    testing::no_receipt_commits_after_a_release(shop).await;
    testing::no_receipt_commits_after_a_new_token(shop).await;
}
