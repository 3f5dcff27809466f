//! Measures how fast a purge removes expired payments and their receipts, and how much it slows the ticket shop.
//!
//! The records are copies of one record that the shop has written, with random scopes and keys.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use sqlx::{AssertSqlSafe, MySqlPool, PgPool, SqlitePool, raw_sql};
use tower_idempotency::{MySqlStore, PostgresStore, Purge, SqliteStore, Store};

use crate::{
    Options, Outcome,
    database::{Database, Kind},
    measured::{median, print},
    payment::TICKET_SHOP,
    requests::Clients,
    server::{PAYMENT, Server},
    sql::DEFAULT_POOL,
};

const MODEL: &str = "
    create table model as select k.request_hash, k.response_status, k.response_body, r.name_hash, r.receipt
    from idempotency_keys k join idempotency_keys_receipts r using (scope, idempotency_key) limit 1";

/// A hundred thousand numbers.
const NUMBERS: &str = "
    create table digits (d int); insert into digits values (0), (1), (2), (3), (4), (5), (6), (7), (8), (9);
    create table numbers as select a.d + 10 * b.d + 100 * c.d + 1000 * d.d + 10000 * e.d as n
    from digits a, digits b, digits c, digits d, digits e";

/// The records that one statement adds.
const CHUNK: usize = 100_000;

enum Tables {
    Postgres(PgPool),
    MySql(MySqlPool),
    Sqlite(SqlitePool),
}

pub async fn compare(database: &mut Database, options: &Options) -> Outcome<()> {
    let url = database.fresh();
    let server = Server::start(PAYMENT, &url, options.pool.unwrap_or(DEFAULT_POOL), TICKET_SHOP)?;
    drop(Clients::connect(&server, options).await?);
    let tables = Tables::connect(options.store, &url).await?;
    tables.run(format!("{MODEL}; {NUMBERS}")).await?;
    tables.add(options.live, false).await?;
    let purge = Purge::new(tables.store());
    let purged = async || {
        let start = Instant::now();
        Outcome::Ok(purge.run().await? as f64 / start.elapsed().as_secs_f64())
    };
    let mut cases = ["payments beside expired records", "payments while a purge runs"].map(|name| (name, Vec::new()));
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        tables.add(options.rows, true).await?;
        alone.push(purged().await?);
        tables.add(options.rows, true).await?;
        let mut clients = Clients::connect(&server, options).await?;
        cases[0].1.push(clients.measure(&server, options.time()).await?);
        let mut purging = Box::pin(purged());
        let mut spans = Vec::new();
        beside.push(loop {
            // The clients go on for as long as the purge does, and finish their requests.
            let mut paying = Box::pin(clients.measure(&server, options.time().min(Duration::from_secs(2))));
            tokio::select! {
                rate = &mut purging => break paying.await.and(rate)?,
                measured = &mut paying => spans.push(measured?),
            }
        });
        // The last whole span has the shortest rests.
        cases[1].1.push(spans.pop().ok_or("the purge was too short to measure; raise --rows")?);
    }
    print(&cases);
    let (alone, beside) = (median(alone.into_iter()), median(beside.into_iter()));
    println!("The purge removed {alone:.0} records per second alone, and {beside:.0} during the payments.");
    Ok(())
}

impl Tables {
    async fn connect(kind: Kind, url: &str) -> Outcome<Self> {
        Ok(match kind {
            Kind::Postgres => Self::Postgres(PgPool::connect(url).await?),
            Kind::Mysql => Self::MySql(MySqlPool::connect(url).await?),
            _ => {
                let options = SqliteStore::options(url.trim_start_matches("sqlite:"));
                Self::Sqlite(SqlitePool::connect_with(options.busy_timeout(Duration::from_secs(30))).await?)
            }
        })
    }

    fn store(&self) -> Arc<dyn Store> {
        match self {
            Self::Postgres(pool) => Arc::new(PostgresStore::new(pool.clone())),
            Self::MySql(pool) => Arc::new(MySqlStore::new(pool.clone())),
            Self::Sqlite(pool) => Arc::new(SqliteStore::new(pool.clone())),
        }
    }

    async fn run(&self, sql: String) -> Outcome<()> {
        let sql = raw_sql(AssertSqlSafe(sql));
        Ok(match self {
            Self::Postgres(pool) => sql.execute(pool).await.map(drop),
            Self::MySql(pool) => sql.execute(pool).await.map(drop),
            Self::Sqlite(pool) => sql.execute(pool).await.map(drop),
        }?)
    }

    /// Adds records that have just expired, or that expire in ten hours.
    async fn add(&self, rows: usize, is_expired: bool) -> Outcome<()> {
        let millis = if is_expired { "n - 200000" } else { "n + 36000000" };
        let (scope, key, token, time) = match self {
            Self::Postgres(_) => (
                "(random() * 100000)::int::text",
                "gen_random_uuid()::text",
                "gen_random_uuid()",
                format!("now() + ({millis}) * interval '1 ms'"),
            ),
            Self::MySql(_) => (
                "concat(floor(rand() * 100000))",
                "left(sha1(uuid()), 36)",
                "unhex(md5(uuid()))",
                format!("utc_timestamp(6) + interval ({millis}) * 1000 microsecond"),
            ),
            Self::Sqlite(_) => (
                "cast(abs(random() % 100000) as text)",
                "hex(randomblob(18))",
                "randomblob(16)",
                format!("unixepoch() * 1000 + {millis}"),
            ),
        };
        let own_token = if let Self::Postgres(_) = self { "token, " } else { "" };
        for added in (0..rows).step_by(CHUNK) {
            self.run(format!(
                "create table copies as select {scope} as scope, {key} as name, {token} as token, {time} as ends
                from numbers where n < {};
                insert into idempotency_keys (scope, idempotency_key, status, attempt, token, request_hash,
                    response_status, response_body, created_at, updated_at, lease_until, expires_at, purge_at)
                select scope, name, 'COMPLETED', 1, token, request_hash, response_status, response_body,
                    ends, ends, ends, ends, ends from copies, model;
                insert into idempotency_keys_receipts (scope, idempotency_key, created_at, {own_token}name_hash, receipt)
                select scope, name, ends, {own_token}name_hash, receipt from copies, model;
                drop table copies",
                rows - added
            ))
            .await?;
        }
        if let Self::Postgres(_) = self {
            self.run("analyze idempotency_keys, idempotency_keys_receipts; checkpoint".to_owned()).await?;
        }
        Ok(())
    }
}
