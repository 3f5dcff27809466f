//! Each SQL store passes the conformance cases for receipts.

use std::sync::Arc;

use async_trait::async_trait;
use sqlx::{AssertSqlSafe, Database, Encode, Executor, IntoArguments, Pool, Type};
use support::sql::SqlPool;
use tower_idempotency::{
    Store,
    store::{ReceiptStatement, RecordId, StoreError},
    testing::{self, Application, ApplicationTransaction},
};

/// An application with a table of its own. `begin` begins its transactions.
struct SqlApplication<DB: Database> {
    store: Arc<dyn Store>,
    pool: Pool<DB>,
    begin: String,
}

struct Booking<DB: Database>(sqlx::Transaction<'static, DB>);

#[async_trait]
impl<DB: Database> Application for SqlApplication<DB>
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

async fn count<DB: Database>(application: &SqlApplication<DB>, id: &RecordId) -> usize
where
    Pool<DB>: SqlPool,
{
    let (scope, key) = (id.scope().as_str(), id.key().as_str());
    let select =
        format!("select 'r' from idempotency_keys_receipts where scope = '{scope}' and idempotency_key = '{key}'");
    application.pool.column(&select, 0).await.len()
}

macro_rules! application {
    ($new:expr, $pool:expr, $begin:expr) => {{
        let pool = $pool;
        let store = $new(pool.clone());
        store.migrate_receipts().await.unwrap();
        sqlx::raw_sql("create table orders (name text)").execute(&pool).await.unwrap();
        SqlApplication { store: Arc::new(store), pool, begin: $begin.to_owned() }
    }};
}

/// All cases run at repeatable read. The other levels get those that have a transaction open during another call.
macro_rules! on_server {
    ($server:ident, $database:ident, $store:ident, $place:expr, $begin:literal) => {
        mod $server {
            use super::*;

            async fn application(level: &str) -> SqlApplication<sqlx::$database> {
                let pool = $place.await.pool(3).await;
                let patient = |pool| tower_idempotency::$store::new(pool).statement_time(support::sockets::PATIENCE);
                application!(patient, pool, format!($begin, level))
            }

            tower_idempotency::receipt_tests!(application("repeatable read").await, count);

            #[tokio::test(flavor = "multi_thread")]
            async fn the_fence_holds_at_read_committed() {
                race(&application("read committed").await).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn the_fence_holds_at_serializable() {
                race(&application("serializable").await).await;
            }
        }
    };
}

#[cfg(feature = "mysql")]
on_server!(
    mysql,
    MySql,
    MySqlStore,
    support::mysql::Server::shared().lasting_database(),
    "set transaction isolation level {}; begin"
);
#[cfg(feature = "postgres")]
on_server!(postgres, Postgres, PostgresStore, support::postgres::schema(), "begin isolation level {}");

#[cfg(feature = "sqlite")]
mod sqlite {
    use super::*;
    use support::sqlite::{Folder, patient};

    tower_idempotency::receipt_tests!(application!(patient, Folder::new().into_pool().await, "begin immediate"), count);
}

async fn race(application: &dyn Application) {
    testing::of_two_transactions_with_one_name_exactly_one_commits(application).await;
    testing::a_renewal_neither_fails_a_transaction_nor_changes_a_receipt(application).await;
    testing::no_receipt_commits_after_a_takeover(application).await;
    testing::no_receipt_commits_after_a_release(application).await;
    testing::no_receipt_commits_after_a_new_token(application).await;
}
