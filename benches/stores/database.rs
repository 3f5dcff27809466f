//! Starts a store's database in a temporary folder. Commits use fsync, except on Redis.

use std::{
    fs, io,
    net::TcpListener,
    os::unix::{
        fs::{MetadataExt, chown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use clap::ValueEnum;

use crate::{Outcome, store};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Memory,
    Sqlite,
    Postgres,
    Mysql,
    Redis,
}

const POSTGRES: &str = "
    PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1)
    initdb -D data -U bench -A trust -E UTF8 --no-locale &&
        exec $wrapper postgres -D data -p $port -k '' -c shared_buffers=512MB -c max_connections=200 $settings";

/// Without a maximum for its buffer pool, a recent MariaDB reserves more address space than valgrind has.
const MARIADB: &str = "
    set -- --no-defaults --datadir=\"$PWD/data\"
    mariadb-install-db \"$@\" --auth-root-authentication-method=normal --skip-test-db &&
        exec $wrapper mariadbd \"$@\" --port=$port --bind-address=127.0.0.1 --socket=socket --skip-name-resolve \
            --innodb-flush-log-at-trx-commit=1 --innodb-buffer-pool-size=512M --innodb-log-file-size=512M \
            --innodb-use-native-aio=0 --max-connections=300 --loose-innodb-buffer-pool-size-max=512M";

const REDIS: &str = "
    exec redis-server --port $port --bind 127.0.0.1 --databases 1000 --save '' --appendonly yes --appendfsync everysec";

/// Precedes `POSTGRES` or `MARIADB` to run the server under callgrind. The work of a vacuum would count as a request's.
const UNDER_CALLGRIND: &str = "
    wrapper='valgrind --quiet --tool=callgrind --trace-children=yes --vgdb-prefix='$PWD/vgdb
    settings='-c autovacuum=off'";

/// Runs a server until the input ends, which the kernel sees to however the bench ends. On `QUIT` PostgreSQL ends at
/// once; Redis needs `TERM`.
const KEEPER: &str = r#"
    port=$1 wrapper= settings=
    PATH=$PATH:/usr/sbin
    trap : QUIT TERM
    (eval "$2") >log 2>&1 &
    cat
    kill -QUIT 0
    kill -TERM 0
    wait
    rm -rf "$PWD""#;

/// A running database; stopped and removed when dropped.
pub struct Database {
    keeper: Child,
    folder: PathBuf,
    url: String,
    made: u32,
    /// The names of the servers that are compared on it.
    pub servers: Vec<&'static str>,
}

impl Database {
    /// `proxy` gets the server's port, and returns the port to connect to.
    pub async fn start(kind: Kind, parent: &Path, proxy: impl FnOnce(u16) -> io::Result<u16>) -> Outcome<Self> {
        Self::start_after("", kind, parent, proxy).await
    }

    /// Starts PostgreSQL or MariaDB under callgrind. The pipes for `vgdb` are in its [`folder`](Self::folder).
    pub async fn start_under_callgrind(kind: Kind, parent: &Path) -> Outcome<Self> {
        for program in ["valgrind", "vgdb"] {
            let started = Command::new(program).arg("--help").output();
            started.map_err(|error| format!("{program} did not start, so install valgrind: {error}"))?;
        }
        Self::start_after(UNDER_CALLGRIND, kind, parent, Ok).await
    }

    /// Runs the shell commands of `prelude`, and then the server.
    async fn start_after(
        prelude: &str,
        kind: Kind,
        parent: &Path,
        proxy: impl FnOnce(u16) -> io::Result<u16>,
    ) -> Outcome<Self> {
        const PATIENCE: Duration = Duration::from_secs(60);
        /// PostgreSQL and MariaDB refuse to run as root.
        const NOBODY: u32 = 65534;

        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let folder = parent.canonicalize()?.join(format!("idempotency-bench-{port}"));
        let entrance = proxy(port)?;
        let (script, url) = match kind {
            Kind::Memory => ("", "memory:".to_owned()),
            Kind::Sqlite => ("", format!("sqlite:{}/bench", folder.display())),
            Kind::Postgres => (POSTGRES, format!("postgres://bench@127.0.0.1:{entrance}/bench")),
            Kind::Mysql => (MARIADB, format!("mysql://root@127.0.0.1:{entrance}/bench")),
            Kind::Redis => (REDIS, format!("redis://127.0.0.1:{entrance}/")),
        };
        let script = format!("{prelude}{script}");
        fs::create_dir(&folder)?;
        let mut keeper = Command::new("sh");
        keeper.args(["-c", KEEPER, "keeper", &port.to_string(), &script]).current_dir(&folder).stdin(Stdio::piped());
        // An interrupt at the terminal is for the bench, this has to clean up after it.
        keeper.process_group(0);
        if fs::metadata(&folder)?.uid() == 0 {
            chown(&folder, Some(NOBODY), Some(NOBODY))?;
            keeper.uid(NOBODY).gid(NOBODY);
        }
        let mut database = Self { keeper: keeper.spawn()?, folder, url, made: 0, servers: Vec::new() };
        let start = Instant::now();
        loop {
            match store::open(&database.fresh(), 1, None).await {
                Ok(servers) => {
                    database.servers = servers.iter().map(|(name, _)| *name).collect();
                    return Ok(database);
                }
                Err(error) if start.elapsed() > PATIENCE => {
                    let log = fs::read_to_string(database.folder.join("log"))?;
                    return Err(format!("the database did not start: {error}\n{log}").into());
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns an address for [`store::open`] that nobody used before.
    pub fn fresh(&mut self) -> String {
        self.made += 1;
        format!("{}{}", self.url, self.made)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}
