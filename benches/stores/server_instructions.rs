//! Counts the instructions that the database server executes for a request with one write.
//!
//! The server runs under callgrind. Its counters are read before and after a series of requests, which leaves out its
//! start, the migration and the first use of each connection.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::Path,
    process::Command,
};

use axum::{
    Router,
    body::{Body, to_bytes},
    extract::State,
    http::Request,
    routing::post,
};
use sqlx::{Connection, MySql, PgConnection, Pool, Postgres};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MySqlStore, PostgresStore, SqlTransaction};
use uuid::Uuid;

use crate::{
    Options, Outcome,
    charge::Failed,
    database::{Database, Kind},
    sql,
};

/// PostgreSQL plans a prepared statement anew for its first five runs on each connection.
const WARM_UP_REQUESTS: u64 = 30;
const COUNTED_REQUESTS: u64 = 200;

/// How often a series is sent before the count gives up because the server's processes keep changing.
const MAX_SERIES: u32 = 5;

const TABLE: &str = "create table accounts (id int primary key, cents bigint); insert into accounts values (1, 0)";

/// The name of each handler, and its path.
const HANDLERS: [(&str, &str); 3] =
    [("a transaction by hand", "/by-hand"), ("transactional mode", "/transactional"), ("`commit`", "/commit")];

/// The database users that are compared on PostgreSQL, each with the statement that sets up the application's role.
const POSTGRES_USERS: [(&str, &str); 2] =
    [("an ordinary owner", "revoke pg_monitor from shop"), ("a user who may switch roles", "grant pg_monitor to shop")];

pub async fn measure(options: &Options) -> Outcome<()> {
    let mut database = Database::start_under_callgrind(options.store, &options.folder).await?;
    println!("Thousands of server instructions for each request:");
    if options.store == Kind::Mysql {
        let pool = sql::mysql::pool(&database.fresh(), 1, false).await?;
        return print_counts(&database, &mysql::app(pool).await?, "root").await;
    }
    for (user, set_membership) in POSTGRES_USERS {
        let url = database.fresh();
        let pool = sql::postgres::pool(&url, 1, false).await?;
        let mut administrator = PgConnection::connect(&url).await?;
        sqlx::raw_sql(set_membership).execute(&mut administrator).await?;
        administrator.close().await?;
        print_counts(&database, &postgres::app(pool).await?, user).await?;
    }
    Ok(())
}

async fn print_counts(database: &Database, app: &Router, user: &str) -> Outcome<()> {
    for (handler, path) in HANDLERS {
        let instructions = count(database.folder(), app, path).await?;
        println!("{user:30}{handler:25}{:5}", (instructions + 500) / 1000);
    }
    Ok(())
}

/// Returns the server's instructions for each request to a path.
async fn count(folder: &Path, app: &Router, path: &str) -> Outcome<u64> {
    send(app, path, WARM_UP_REQUESTS).await?;
    for _ in 0..MAX_SERIES {
        let before = read_counters(folder)?;
        send(app, path, COUNTED_REQUESTS).await?;
        let after = read_counters(folder)?;
        // A new PostgreSQL session is a new process, whose start would count too.
        let has_same_processes = before.keys().eq(after.keys());
        if has_same_processes {
            let instructions = after.values().sum::<u64>() - before.values().sum::<u64>();
            return Ok(instructions / COUNTED_REQUESTS);
        }
    }
    Err("the server kept starting or ending processes".into())
}

/// Sends one request after the other, so that no two of them share a batch.
async fn send(app: &Router, path: &str, requests: u64) -> Outcome<()> {
    for _ in 0..requests {
        let request = Request::post(path).header("idempotency-key", Uuid::new_v4().to_string()).body(Body::empty())?;
        let (head, body) = app.clone().oneshot(request).await?.into_parts();
        let body = to_bytes(body, usize::MAX).await?;
        if !head.status.is_success() {
            return Err(format!("a response that was not expected: {} {body:?}", head.status).into());
        }
    }
    Ok(())
}

/// Returns the instructions that each process of the server has executed so far, by its ID.
fn read_counters(folder: &Path) -> Outcome<BTreeMap<String, u64>> {
    let mut counters = BTreeMap::new();
    for entry in fs::read_dir(folder)? {
        // valgrind creates this pipe for each process.
        let name = entry?.file_name().to_string_lossy().into_owned();
        if let Some(rest) = name.strip_prefix("vgdb-from-vgdb-to-")
            && let Some((pid, _)) = rest.split_once('-')
        {
            counters.insert(pid.to_owned(), read_counter(folder, pid)?);
        }
    }
    Ok(counters)
}

fn read_counter(folder: &Path, pid: &str) -> Outcome<u64> {
    // valgrind does not reply to a `vgdb` of another user, even of root.
    let owner = fs::metadata(folder)?;
    let output = Command::new("vgdb")
        .uid(owner.uid())
        .gid(owner.gid())
        .arg(format!("--vgdb-prefix={}", folder.join("vgdb").display()))
        .args([&format!("--pid={pid}"), "--cmd-time-out=60", "status", "internal"])
        .output()?;
    let mut instructions = 0;
    for line in String::from_utf8(output.stdout)?.lines() {
        // Each thread has a line such as `events-1: 39207462`. A second number in the name stands for a stack frame.
        if let Some((thread, count)) = line.strip_prefix("events-").and_then(|rest| rest.split_once(": "))
            && !thread.contains('-')
        {
            instructions += count.trim().parse::<u64>()?;
        }
    }
    if instructions == 0 {
        return Err(format!("vgdb did not read the counter: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(instructions)
}

macro_rules! database {
    ($name:ident, $database:ty, $store:ty, $update:literal) => {
        mod $name {
            use super::*;

            type Db = State<Pool<$database>>;

            /// Returns the [`HANDLERS`] on an empty database, without background tasks, which would count too.
            pub async fn app(pool: Pool<$database>) -> Outcome<Router> {
                sqlx::raw_sql(TABLE).execute(&pool).await?;
                let store = <$store>::new(pool.clone());
                store.migrate_receipts().await?;
                let quiet = |layer: IdempotencyLayer<$store>| {
                    layer.scope(|_| Some("shop".into())).without_purge().without_search()
                };
                let transactional = quiet(IdempotencyLayer::transactional(store.clone()).recommended());
                let resumable = quiet(IdempotencyLayer::new(store).resumable());
                Ok(Router::new()
                    .route("/by-hand", post(by_hand))
                    .route("/transactional", post(in_transaction).layer(transactional))
                    .route("/commit", post(in_commit).layer(resumable))
                    .with_state(pool))
            }

            async fn update(connection: &mut <$database as sqlx::Database>::Connection) -> sqlx::Result<()> {
                sqlx::query($update).bind(1999_i64).execute(connection).await?;
                Ok(())
            }

            async fn by_hand(State(pool): Db) -> Result<(), Failed> {
                let mut tx = pool.begin().await?;
                update(&mut tx).await?;
                Ok(tx.commit().await?)
            }

            async fn in_transaction(transaction: SqlTransaction<$database>) -> Result<(), Failed> {
                let mut tx = transaction.start().await?;
                update(&mut tx).await?;
                Ok(tx.commit().await?)
            }

            async fn in_commit(attempt: Attempt, State(pool): Db) -> Result<(), Failed> {
                Ok(attempt.commit("book", &pool, async |tx| update(tx).await).await?)
            }
        }
    };
}

database!(postgres, Postgres, PostgresStore, "update accounts set cents = cents + $1 where id = 1");
database!(mysql, MySql, MySqlStore, "update accounts set cents = cents + ? where id = 1");
