//! A real PostgreSQL for tests, started from installed programs, and a PgBouncer in front of it.

use std::{process::Command, sync::OnceLock};

use futures_util::future::BoxFuture;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, Postgres, Row};
use tokio::sync::OnceCell;
use uuid::Uuid;

use crate::{
    calls::until,
    databases::{self, Hosted},
    postgres_program::{program, programs},
    servers::{Membership, Program, Supervisor, in_path, installed},
    sql::SqlPool,
};

pub type Server = databases::Server<Postgres>;
pub type Database = databases::Database<Postgres>;

impl Hosted for Postgres {
    const MISSING: (&str, &str) = ("PostgreSQL server programs", "postgresql");
    const USER: &str = "postgres://postgres";
    const APPLICATION: &str = "postgres://shop";
    const HOME: &str = "postgres";
    // Nobody can be connected to `template0`, so that any number of copies can be taken at once.
    const CREATE: &str = "create database {} owner shop template template0 strategy file_copy";
    const DROP: &str = "drop database if exists {} with (force)";

    fn program(_: bool) -> Option<Program> {
        program()
    }

    fn shared() -> &'static OnceLock<(Server, Membership)> {
        static SHARED: OnceLock<(Server, Membership)> = OnceLock::new();
        &SHARED
    }

    fn send(url: &str, statement: String) -> BoxFuture<'_, sqlx::Result<()>> {
        Box::pin(async move {
            let mut connection = PgConnection::connect(url).await?;
            // Older servers lack this option of `CREATE`, and always copy the files.
            let statement = match connection.server_version_num() {
                Some(..150_000) => statement.replace(" strategy file_copy", ""),
                _ => statement,
            };
            connection.execute(AssertSqlSafe(statement)).await?;
            connection.close().await
        })
    }
}

impl Server {
    /// Stops the server as a crash does: no checkpoint, and clients lose their connections without a word.
    pub async fn stop_immediate(&self) {
        self.stop().await;
    }

    /// Makes the server read-only, and waits until its standby has all that it has written. Idle sessions stay open.
    pub async fn demote(&self) {
        let ask = async |statement: &str| {
            let mut admin = PgConnection::connect(&self.url()).await.unwrap();
            sqlx::raw_sql(AssertSqlSafe(statement)).fetch_all(&mut admin).await.unwrap()
        };
        ask("alter system set default_transaction_read_only = on").await;
        ask("select pg_reload_conf()").await;
        let now = "select now()::text where current_setting('default_transaction_read_only')::bool";
        let since: String = until("the server is read-only", async || Some(ask(now).await.pop()?.get(0))).await;
        // Those could still write, and their commits would wait for a standby that has gone.
        let end = format!(
            "select pg_terminate_backend(pid) from pg_stat_activity \
             where backend_type = 'client backend' and xact_start < '{since}'"
        );
        until("earlier transactions have ended", async || ask(&end).await.is_empty().then_some(())).await;
        let written: String = ask("select pg_current_wal_flush_lsn()::text").await[0].get(0);
        let has_all = format!("select from pg_stat_replication where flush_lsn >= '{written}'");
        until("the standby has everything", async || ask(&has_all).await.pop()).await;
    }
}

/// Creates an empty schema on the shared server, and returns its database with that schema as the search path. This is
/// several times as fast as a new database. The schema lives as long as the server.
pub async fn schema() -> Database {
    static HOME: OnceCell<Database> = OnceCell::const_new();
    let home = HOME.get_or_init(|| Server::shared().database()).await;
    let name = format!("test_{}", Uuid::new_v4().simple());
    Postgres::send(home.url(), format!("create schema {name}")).await.unwrap();
    home.with_query(&format!("options[search_path]={name}"))
}

/// A server that replicates another one.
pub struct Standby {
    pub port: u16,
    supervisor: Supervisor,
}

const STANDBY: &str = r#"
bin=$1 primary=$2
control() { as "$bin/pg_ctl" -D "$dir/data" -w "$@" >>"$dir/control.log" 2>&1 </dev/null; }
create() {
    as "$bin/pg_basebackup" -D "$dir/data" -h 127.0.0.1 -p "$primary" -U postgres --write-recovery-conf \
        --checkpoint=fast --no-sync >>"$dir/control.log" 2>&1 </dev/null &&
        control -l "$dir/server.log" -o "-p $port -c synchronous_standby_names=" start
}
promote() { control promote; }
stop() { control -m immediate stop; }
"#;

impl Standby {
    pub fn of(primary: &Server) -> Self {
        Self::by(primary.port())
    }

    /// The same, by way of a port that leads to the primary.
    pub fn by(port: u16) -> Self {
        let arguments = vec![programs().unwrap().into(), port.to_string().into()];
        let (supervisor, port) = Program { name: "pg", script: STANDBY, arguments }.start();
        Self { port, supervisor }
    }

    pub fn promote(&mut self) {
        self.supervisor.order("promote");
    }
}

/// A PgBouncer before one database, in transaction pooling mode, with four connections to the server.
pub struct PgBouncer {
    url: String,
    _supervisor: Supervisor,
}

const POOLER: &str = r#"
program=$1 database=$2 server=$3 settings=$4
create() {
    cat >"$dir/pgbouncer.ini" <<SETTINGS
[databases]
$database = host=127.0.0.1 port=$server dbname=$database user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = $port
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 4
max_client_conn = 300
ignore_startup_parameters = extra_float_digits,options
pidfile = $dir/pid
logfile = $dir/pooler.log
$settings
SETTINGS
    # It goes to the background first, and then takes its port.
    as "$program" -q -d "$dir/pgbouncer.ini" >>"$dir/start.log" 2>&1 </dev/null && wait_for "$dir/pooler.log" 'process up' FATAL
}
stop() { kill_by "$dir/pid"; }
"#;

impl PgBouncer {
    #[track_caller]
    pub fn start(database: &Database) -> Self {
        Self::with_settings(database, "")
    }

    /// The same with lines of `pgbouncer.ini` that replace the usual settings.
    #[track_caller]
    pub fn with_settings(database: &Database, settings: &str) -> Self {
        let program = installed(in_path("pgbouncer"), "PgBouncer", "pgbouncer");
        let arguments =
            vec![program.into(), database.name.clone().into(), database.port.to_string().into(), settings.into()];
        let (supervisor, port) = Program { name: "pg", script: POOLER, arguments }.start();
        Self { url: format!("postgres://postgres@127.0.0.1:{port}/{}", database.name), _supervisor: supervisor }
    }

    /// The same, and it does not track prepared statements, which newer versions do by default.
    #[track_caller]
    pub fn without_prepared_statements(database: &Database, settings: &str) -> Self {
        let program = installed(in_path("pgbouncer"), "PgBouncer", "pgbouncer");
        let version = String::from_utf8(Command::new(program).arg("--version").output().unwrap().stdout).unwrap();
        let is_old = version.split('.').nth(1).unwrap().parse::<u32>().unwrap() < 21;
        let off = if is_old { "" } else { "max_prepared_statements = 0" };
        Self::with_settings(database, &format!("{off}\n{settings}"))
    }

    pub fn url(&self) -> &str {
        &self.url
    }
}

/// Ends the other sessions of a database that do nothing, which also makes them report what they have read and written.
///
/// To count the work of a store, pass another pool than its own: it may have borrowed the session that stays.
pub async fn end_idle_sessions(pool: &dyn SqlPool) {
    let others =
        "from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid() and state = 'idle'";
    // Repeated, because a login may still be under way.
    let left = format!("select count(pg_terminate_backend(pid)) {others}");
    until("the sessions have ended", async || (pool.number(&left).await == 0).then_some(())).await;
}
