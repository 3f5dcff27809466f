//! A real MariaDB or MySQL for tests, started from installed programs.

use std::{env, path::PathBuf, sync::OnceLock};

use futures_util::future::BoxFuture;
use sqlx::{AssertSqlSafe, Connection, Executor, MySql, MySqlConnection};

use crate::{
    databases::{self, Hosted},
    servers::{Membership, Program, in_path},
};

pub type Server = databases::Server<MySql>;
pub type Database = databases::Database<MySql>;

/// The program `mysqld` of MySQL, used in place of MariaDB.
const MYSQL: &str = "TOWER_IDEMPOTENCY_MYSQLD";

/// `stop` is a kill.
const SCRIPT: &str = r#"
server=$1 install=$2 fast=$3
start() {
    : >"$dir/server.log"
    # shellcheck disable=SC2086
    # Its own `tmpdir`, since a server that starts removes the temporary tables of all others there.
    as "$server" --no-defaults --datadir="$dir/data" --tmpdir="$dir/data" --socket="$dir/s" --port="$port" \
        --bind-address=127.0.0.1 --pid-file="$dir/data/pid" --max-connections=400 --innodb-buffer-pool-size=64M \
        --innodb-use-native-aio=0 --default-time-zone=+05:00 --skip-log-bin --secure-file-priv="$dir" \
        --loose-innodb-log-file-size=32M --loose-mysqlx=0 --loose-userstat=1 \
        $fast >>"$dir/server.log" 2>&1 </dev/null &
    wait_for "$dir/server.log" 'ready for connections' Aborting
}
stop() { kill_by "$dir/data/pid"; }
make_data() {
    if [ "$install" = "$server" ]; then
        as "$server" --no-defaults --initialize-insecure --datadir="$dir/data"
    else
        as "$install" --no-defaults --datadir="$dir/data" --auth-root-authentication-method=normal --skip-test-db \
            --skip-name-resolve --innodb-log-file-size=32M
    fi
}
create() { from_template make_data >>"$dir/install.log" 2>&1 </dev/null && start; }
"#;

/// Whether the connection has a transaction open. Each server runs its own comment, and skips that of the other.
pub const IN_TRANSACTION: &str = "/*M!100600 @@in_transaction */ /*!80000 (select count(*) \
    from performance_schema.events_transactions_current where thread_id = ps_current_thread_id() and state = 'ACTIVE') */";

/// How many rows of its tables were read in a database.
pub const ROWS_READ: &str = "select /*M!100600 (select coalesce(sum(rows_read), 0) \
    from information_schema.table_statistics where table_schema = database()) */ /*!80000 (select sum(count_fetch) \
    from performance_schema.table_io_waits_summary_by_table where object_schema = database()) */";

impl Hosted for MySql {
    const MISSING: (&str, &str) = ("MariaDB server programs", "mariadb-server-core mariadb-client-core");
    const USER: &str = "mysql://root";
    const HOME: &str = "";
    const CREATE: &str = "create database {}";
    const DROP: &str = "drop database if exists {}";

    fn program(is_durable: bool) -> Option<Program> {
        let [server, install] = programs()?;
        let fast = if is_durable { "" } else { "--innodb-flush-log-at-trx-commit=2 --innodb-doublewrite=0" };
        Some(Program { name: "mysql", script: SCRIPT, arguments: vec![server.into(), install.into(), fast.into()] })
    }

    fn shared() -> &'static OnceLock<(Server, Membership)> {
        static SHARED: OnceLock<(Server, Membership)> = OnceLock::new();
        &SHARED
    }

    fn send(url: &str, statement: String) -> BoxFuture<'_, sqlx::Result<()>> {
        Box::pin(async move {
            let mut connection = MySqlConnection::connect(url).await?;
            connection.execute(AssertSqlSafe(statement)).await?;
            connection.close().await
        })
    }
}

impl Server {
    /// A durable MariaDB for one test, with more options on its command line.
    pub fn with(options: &str) -> Self {
        assert!(!Self::is_mysql(), "this test needs MariaDB, so unset {MYSQL}");
        Self::of(MySql::program(true).map(|mut program| {
            program.arguments[2] = options.into();
            program
        }))
    }

    /// Makes the server read-only for all but `root`, after the commits that are under way. Sessions stay open.
    pub async fn demote(&self) {
        MySql::send(&self.url(), "set global read_only = 1".to_owned()).await.unwrap();
    }

    pub fn is_mysql() -> bool {
        env::var_os(MYSQL).is_some()
    }
}

/// The server, and what makes its data.
fn programs() -> Option<[PathBuf; 2]> {
    if let Some(mysql) = env::var_os(MYSQL).map(PathBuf::from) {
        return Some([mysql.clone(), mysql]);
    }
    // What installs the tables asks it, and comes without it on Debian.
    in_path("my_print_defaults")?;
    Some([in_path("mariadbd")?, in_path("mariadb-install-db")?])
}
