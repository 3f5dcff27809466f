//! The SQL stores, and the hand-written baselines that they are compared with.

use std::time::Duration;

use axum::{extract::State, http::HeaderMap, response::Response, routing::post};
use sqlx::{
    ConnectOptions, MySql, Pool, Postgres, Sqlite, migrate::MigrateDatabase, mysql::MySqlConnectOptions,
    pool::PoolOptions, postgres::PgConnectOptions,
};
use tower_idempotency::{MySqlStore, PostgresStore, SqliteStore};

use crate::{
    Outcome,
    charge::{Failed, again, charge, created},
    store::{BASELINE, Servers, servers},
};

const TABLE: &str = "
    create table by_hand (
        name varchar(255) primary key,
        response text,
        created_at timestamp not null default current_timestamp
    )";

struct Statements {
    insert: &'static str,
    select: &'static str,
    update: &'static str,
}

const STANDARD: Statements = Statements {
    insert: "insert into by_hand (name) values ($1) on conflict (name) do nothing",
    select: "select response from by_hand where name = $1",
    update: "update by_hand set response = $1 where name = $2",
};

const OF_MYSQL: Statements = Statements {
    insert: "insert ignore into by_hand (name) values (?)",
    select: "select response from by_hand where name = ?",
    update: "update by_hand set response = ? where name = ?",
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
    ($name:ident, $database:ty, $store:ty, $sql:expr, |$url:ident| $options:expr) => {
        pub mod $name {
            use super::*;

            const SQL: Statements = $sql;

            /// Makes an empty database.
            pub async fn pool($url: &str, size: u32, is_baseline: bool) -> Outcome<Pool<$database>> {
                let options = $options;
                Ok(pool_options(size, is_baseline).connect_lazy_with(options))
            }

            pub async fn open(url: &str, size: u32, server: Option<usize>) -> Outcome<Servers> {
                let pool = pool(url, size, server == Some(BASELINE)).await?;
                let store = <$store>::new(pool.clone());
                store.migrate().await?;
                sqlx::raw_sql(TABLE).execute(&pool).await?;
                Ok(servers(store, post(by_hand).with_state(pool)))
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
        }
    };
}

database!(sqlite, Sqlite, SqliteStore, STANDARD, |file| {
    SqliteStore::options(file).busy_timeout(Duration::from_secs(30))
});

database!(postgres, Postgres, PostgresStore, STANDARD, |url| {
    Postgres::create_database(url).await?;
    let administrator = url.parse::<PgConnectOptions>()?;
    let mut connection = administrator.connect().await?;
    sqlx::raw_sql(AS_AN_APPLICATION).execute(&mut connection).await?;
    administrator.username(APPLICATION)
});

database!(mysql, MySql, MySqlStore, OF_MYSQL, |url| {
    MySql::create_database(url).await?;
    url.parse::<MySqlConnectOptions>()?
});
