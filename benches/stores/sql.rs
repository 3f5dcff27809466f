//! The SQL stores, and the hand-written baselines that they are compared with.

use std::{convert::identity, time::Duration};

use axum::{extract::State, http::HeaderMap, response::Response, routing::post};
use sqlx::{
    AssertSqlSafe, ConnectOptions, MySql, Pool, Postgres, Sqlite, migrate::MigrateDatabase, mysql::MySqlConnectOptions,
    pool::PoolOptions, postgres::PgConnectOptions,
};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MySqlStore, MySqlTransaction, PostgresStore, PostgresTransaction, Receipt, SqliteStore,
    SqliteTransaction,
};

use crate::{
    Outcome,
    charge::{Failed, again, charge, created},
    store::Opened,
};

const TABLES: &str = "
    create table by_hand (
        name varchar(255) primary key,
        response text,
        created_at timestamp not null default current_timestamp
    );
    create table charges (body text not null)";

/// The number of the server with receipts. Only it gets their table, so the others do not pay for it.
pub const WITH_RECEIPTS: usize = 6;

/// The numbers of the servers that use the database without the layer.
const BASELINES: [usize; 3] = [1, 3, UNPROTECTED];

/// The number of the server that charges without protection.
pub const UNPROTECTED: usize = 7;

const CHARGE_ID: u64 = 17;

struct Statements {
    insert: &'static str,
    select: &'static str,
    update: &'static str,
    charge: &'static str,
}

const STANDARD: Statements = Statements {
    insert: "insert into by_hand (name) values ($1) on conflict (name) do nothing",
    select: "select response from by_hand where name = $1",
    update: "update by_hand set response = $1 where name = $2",
    charge: "insert into charges (body) values ($1)",
};

const OF_MYSQL: Statements = Statements {
    insert: "insert ignore into by_hand (name) values (?)",
    select: "select response from by_hand where name = ?",
    update: "update by_hand set response = ? where name = ?",
    charge: "insert into charges (body) values (?)",
};

/// Applications do not connect to PostgreSQL as its administrator, for whom the layer has to check more.
pub const APPLICATION: &str = "shop";

const AS_AN_APPLICATION: &str = "
    do $$ begin
        if not exists (select from pg_roles where rolname = 'shop') then create role shop login; end if;
        execute format('alter database %I owner to shop', current_database());
    end $$";

/// In place of a size, this asks for the pool that sqlx makes by default.
pub const DEFAULT_POOL: u32 = 0;

/// A baseline has no store, so its pool also gets the connections that the store opens beside the application's pool.
pub fn pool_options<DB: sqlx::Database>(size: u32, is_baseline: bool) -> PoolOptions<DB> {
    let options = match size {
        DEFAULT_POOL => PoolOptions::new(),
        _ => PoolOptions::new().max_connections(size).test_before_acquire(false),
    };
    let of_store = if DB::NAME == <Sqlite as sqlx::Database>::NAME { 3 } else { 5 };
    let total = options.get_max_connections() + if is_baseline { of_store } else { 0 };
    options.max_connections(total)
}

macro_rules! database {
    ($name:ident, $database:ty, $store:ty, $transaction:ty, $sql:expr, $hide:expr, |$url:ident| $options:expr) => {
        pub mod $name {
            use super::*;

            const SQL: Statements = $sql;

            /// Makes an empty database.
            pub async fn pool($url: &str, size: u32, is_baseline: bool) -> Outcome<Pool<$database>> {
                let options = $options;
                Ok(pool_options(size, is_baseline).connect_lazy_with(options))
            }

            pub async fn open(url: &str, size: u32, server: Option<usize>) -> Outcome<Opened> {
                let pool = pool(url, size, server.is_some_and(|number| BASELINES.contains(&number))).await?;
                let store = <$store>::new(pool.clone());
                if server == Some(WITH_RECEIPTS) {
                    store.migrate_receipts().await?
                } else {
                    store.migrate().await?
                }
                sqlx::raw_sql(TABLES).execute(&pool).await?;

                let mut opened = Opened::new(|| store.clone(), post(by_hand).with_state(pool.clone()));
                let layer = IdempotencyLayer::new(store.clone());
                let in_step = post(charge_in_step).with_state(pool.clone()).layer(layer.clone());
                let with_receipt = post(charge_with_receipt).with_state(pool.clone()).layer(layer);
                let ours = post(charge_in_transaction).layer(IdempotencyLayer::transactional(store.clone()));
                let prepared = post(charge_in_transaction).layer(IdempotencyLayer::transactional($hide(store)));
                opened.servers.extend([
                    ("baseline, a charge in the same transaction", post(charge_by_hand).with_state(pool.clone())),
                    ("this layer, a charge in the same transaction", ours),
                    ("this layer, a charge in a step", in_step),
                    ("this layer, a charge with a receipt", with_receipt),
                    ("a charge without protection", post(charge_unprotected).with_state(pool)),
                    ("as (e), but with hide_values", prepared),
                ]);
                Ok(opened)
            }

            /// Each statement commits by itself, so a crash in between blocks the key for ever.
            async fn by_hand(
                State(pool): State<Pool<$database>>,
                headers: HeaderMap,
                body: String,
            ) -> Result<Response, Failed> {
                let key = headers["idempotency-key"].to_str()?;
                if sqlx::query(SQL.insert).bind(key).execute(&pool).await?.rows_affected() == 0 {
                    return Ok(again(sqlx::query_scalar(SQL.select).bind(key).fetch_one(&pool).await?));
                }
                let response = charge(&body);
                sqlx::query(SQL.update).bind(&response).bind(key).execute(&pool).await?;
                Ok(created(response))
            }

            async fn charge_by_hand(
                State(pool): State<Pool<$database>>,
                headers: HeaderMap,
                body: String,
            ) -> Result<Response, Failed> {
                let key = headers["idempotency-key"].to_str()?;
                let mut tx = pool.begin().await?;
                if sqlx::query(SQL.insert).bind(key).execute(&mut *tx).await?.rows_affected() == 0 {
                    return Ok(again(sqlx::query_scalar(SQL.select).bind(key).fetch_one(&mut *tx).await?));
                }
                sqlx::query(SQL.charge).bind(&body).execute(&mut *tx).await?;
                let response = charge(&body);
                sqlx::query(SQL.update).bind(&response).bind(key).execute(&mut *tx).await?;
                tx.commit().await?;
                Ok(created(response))
            }

            async fn charge_unprotected(State(pool): State<Pool<$database>>, body: String) -> Result<Response, Failed> {
                let mut tx = pool.begin().await?;
                sqlx::query(SQL.charge).bind(&body).execute(&mut *tx).await?;
                tx.commit().await?;
                Ok(created(charge(&body)))
            }

            async fn charge_in_step(
                State(pool): State<Pool<$database>>,
                attempt: Attempt,
                body: String,
            ) -> Result<Response, Failed> {
                let response = charge(&body);
                let work = async move |_| {
                    let mut tx = pool.begin().await?;
                    sqlx::query(SQL.charge).bind(body).execute(&mut *tx).await?;
                    tx.commit().await.map(|()| CHARGE_ID)
                };
                attempt.step("charge", work).await?;
                Ok(created(response))
            }

            async fn charge_with_receipt(
                State(pool): State<Pool<$database>>,
                attempt: Attempt,
                body: String,
            ) -> Result<Response, Failed> {
                let response = charge(&body);
                let work = async move |receipt: Receipt<u64>| {
                    let mut tx = pool.begin().await?;
                    sqlx::query(SQL.charge).bind(body).execute(&mut *tx).await?;
                    let statement = receipt.statement(&CHARGE_ID);
                    sqlx::query(AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(&mut *tx).await?;
                    tx.commit().await.map(|()| CHARGE_ID)
                };
                attempt.commit_once("charge", work).await?;
                Ok(created(response))
            }

            async fn charge_in_transaction(transaction: $transaction, body: String) -> Result<Response, Failed> {
                let mut tx = transaction.begin().await?;
                sqlx::query(SQL.charge).bind(&body).execute(&mut *tx).await?;
                Ok(created(charge(&body)))
            }
        }
    };
}

database!(sqlite, Sqlite, SqliteStore, SqliteTransaction, STANDARD, identity, |file| {
    SqliteStore::options(file).busy_timeout(Duration::from_secs(30))
});

database!(postgres, Postgres, PostgresStore, PostgresTransaction, STANDARD, PostgresStore::hide_values, |url| {
    Postgres::create_database(url).await?;
    let administrator = url.parse::<PgConnectOptions>()?;
    let mut connection = administrator.connect().await?;
    sqlx::raw_sql(AS_AN_APPLICATION).execute(&mut connection).await?;
    administrator.username(APPLICATION)
});

database!(mysql, MySql, MySqlStore, MySqlTransaction, OF_MYSQL, MySqlStore::hide_values, |url| {
    MySql::create_database(url).await?;
    url.parse::<MySqlConnectOptions>()?
});
