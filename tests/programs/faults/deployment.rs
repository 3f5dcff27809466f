//! The deployment under test: a store, each instance's connection to it, and the parts that can be made to fail.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use sqlx::{MySql, Postgres};
use support::{
    calls::until,
    databases::Hosted,
    mysql, postgres,
    proxy::Proxy,
    redis_server,
    replicas::{Replica, Replication},
    sqlite::Folder,
};
use tokio::sync::Mutex;

/// Whether a charge and the answer of its key commit together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// They do: never a second charge.
    Transactional,
    /// They do not, as with a payment gateway elsewhere: a second charge only by an attempt that was told.
    Plain,
}

/// A store of its own for one campaign.
pub(crate) struct Deployment {
    pub(crate) mode: Mode,
    store: Store,
    /// One for each instance, where there is a network.
    proxies: Vec<Proxy>,
    /// Also the ledger where the keys are in Redis.
    folder: Folder,
    /// Held while the store is away: it is killed once at a time.
    away: Mutex<()>,
    replica: Option<Replica>,
    has_failed_over: AtomicBool,
    has_demoted_primary: AtomicBool,
}

enum Store {
    Sqlite,
    // Before the server, so that it is dropped first.
    Postgres(postgres::Database, postgres::Server),
    MySql(mysql::Database, mysql::Server),
    Redis(redis_server::Server),
}

impl Deployment {
    pub(crate) fn sqlite(mode: Mode) -> Self {
        Self::new(mode, Store::Sqlite)
    }

    fn new(mode: Mode, store: Store) -> Self {
        let (proxies, away, replica, has_failed_over, has_demoted_primary) = Default::default();
        Self { mode, store, proxies, folder: Folder::new(), away, replica, has_failed_over, has_demoted_primary }
    }

    pub(crate) async fn replicated_postgres(mode: Mode, replication: Replication) -> Self {
        let (server, replica) = Replica::postgres(replication).await;
        let database = server.database().await;
        Self { replica: Some(replica), ..Self::on(mode, Store::Postgres(database, server)).await }
    }

    pub(crate) async fn replicated_mariadb(mode: Mode, replication: Replication) -> Self {
        let (server, replica) = Replica::mariadb(replication).await;
        let database = server.database().await;
        Self { replica: Some(replica), ..Self::on(mode, Store::MySql(database, server)).await }
    }

    pub(crate) async fn postgres(mode: Mode) -> Self {
        let server = postgres::Server::own();
        let database = server.database().await;
        Self::on(mode, Store::Postgres(database, server)).await
    }

    pub(crate) async fn mysql(mode: Mode) -> Self {
        let server = mysql::Server::own();
        let database = server.database().await;
        Self::on(mode, Store::MySql(database, server)).await
    }

    /// A Redis that syncs each write to its file, as one must that keeps what it acknowledged.
    pub(crate) async fn redis() -> Self {
        let server = redis_server::Server::start(&["--appendonly", "yes", "--appendfsync", "always"]);
        Self::on(Mode::Plain, Store::Redis(server)).await
    }

    async fn on(mode: Mode, store: Store) -> Self {
        let mut deployment = Self::new(mode, store);
        let port = deployment.port().expect("a server listens");
        for _ in 0..crate::faults::campaign::INSTANCES {
            deployment.proxies.push(Proxy::before(([127, 0, 0, 1], port).into()).await);
        }
        deployment
    }

    pub(crate) fn name(&self) -> String {
        let replica = if self.replica.is_some() { " with a failover" } else { "" };
        let mode = if self.mode == Mode::Plain { "plain" } else { "one transaction" };
        format!("{}{replica}, {mode}", self.store_name())
    }

    pub(crate) fn store_name(&self) -> &'static str {
        match &self.store {
            Store::Sqlite => "SQLite",
            Store::Postgres(..) => "PostgreSQL",
            Store::MySql(..) => "MariaDB",
            Store::Redis(_) => "Redis",
        }
    }

    /// The arguments by which an instance gets to the store.
    pub(crate) fn arguments(&self, instance: usize) -> Vec<String> {
        let mut arguments = vec!["--store".to_owned(), self.url_by(self.proxies.get(instance).map(Proxy::port))];
        match (&self.store, self.mode) {
            (Store::Redis(_), _) => arguments.extend(["--ledger".to_owned(), self.file_url()]),
            (_, Mode::Plain) => arguments.push("--plain".to_owned()),
            (_, Mode::Transactional) => {}
        }
        arguments
    }

    /// Where the charges are, by a way that does not break.
    pub(crate) fn ledger_url(&self) -> String {
        match &self.store {
            Store::Redis(_) => self.file_url(),
            _ if self.has_failed_over.load(Ordering::SeqCst) => self.url_by(Some(self.replica().port())),
            _ => self.url_by(self.port()),
        }
    }

    /// The network between an instance and the store, if there is one.
    pub(crate) fn network(&self, instance: usize) -> Option<&Proxy> {
        self.proxies.get(instance)
    }

    /// Whether the store's time is that of the machine that an instance runs on.
    pub(crate) fn has_the_clock_of_its_instances(&self) -> bool {
        matches!(self.store, Store::Sqlite)
    }

    /// Crashes the store, and starts it again after a while.
    pub(crate) async fn crash(&self, away: Duration) {
        let _alone = self.away.lock().await;
        match &self.store {
            Store::Sqlite => unreachable!("it lives in the instances"),
            Store::Postgres(_, server) => {
                server.stop_immediate().await;
                tokio::time::sleep(away).await;
                server.start().await;
            }
            Store::MySql(_, server) => {
                server.stop().await;
                tokio::time::sleep(away).await;
                server.start().await;
            }
            Store::Redis(server) => tokio::task::block_in_place(|| {
                server.kill();
                std::thread::sleep(away);
                server.start_again();
            }),
        }
    }

    /// Whether the store may be killed and started again. One with a replica is replaced instead.
    pub(crate) fn may_restart(&self) -> bool {
        self.port().is_some() && self.replica.is_none()
    }

    pub(crate) fn replica(&self) -> &Replica {
        self.replica.as_ref().expect("the store is replicated")
    }

    /// An asynchronous replica may lack even those.
    pub(crate) async fn until_the_replica_has_tables(&self) {
        let url = self.url_by(Some(self.replica().port()));
        let send = if matches!(self.store, Store::Postgres(..)) { Postgres::send } else { MySql::send };
        let read = "select 1 from charges, idempotency_keys limit 1";
        until("the replica has the tables", async || send(&url, read.to_owned()).await.ok()).await;
    }

    /// Kills the primary with SIGKILL, promotes the replica, and leads new connections there.
    pub(crate) async fn fail_over(&self) {
        match &self.store {
            Store::Postgres(_, server) => server.order("sigkill").await,
            Store::MySql(_, server) => server.stop().await,
            _ => unreachable!("it has no replica"),
        }
        let replica = self.replica();
        replica.link.cut();
        replica.link.silence(false);
        self.promote().await;
        if let Store::Postgres(_, server) = &self.store {
            server.order("clean_up").await;
        }
    }

    /// Makes the primary read-only, promotes the replica, and leads new connections there. Open ones stay where they are.
    pub(crate) async fn switch_over(&self) {
        match &self.store {
            Store::Postgres(_, server) => server.demote().await,
            Store::MySql(_, server) => server.demote().await,
            _ => unreachable!("it has no replica"),
        }
        self.has_demoted_primary.store(true, Ordering::SeqCst);
        self.promote().await;
    }

    /// Whether an old primary is still running, so that its open connections return stale data.
    pub(crate) fn may_read_stale_data(&self) -> bool {
        self.has_demoted_primary.load(Ordering::SeqCst)
    }

    async fn promote(&self) {
        let replica = self.replica();
        replica.promote().await;
        self.has_failed_over.store(true, Ordering::SeqCst);
        self.proxies.iter().for_each(|proxy| proxy.lead_to(([127, 0, 0, 1], replica.port()).into()));
    }

    fn port(&self) -> Option<u16> {
        match &self.store {
            Store::Sqlite => None,
            Store::Postgres(_, server) => Some(server.port()),
            Store::MySql(_, server) => Some(server.port()),
            Store::Redis(server) => Some(server.port),
        }
    }

    fn url_by(&self, port: Option<u16>) -> String {
        let by = |url: &str| {
            let real = format!(":{}/", self.port().expect("a server listens"));
            url.replace(&real, &format!(":{}/", port.expect("a server listens")))
        };
        match &self.store {
            Store::Sqlite => self.file_url(),
            Store::Postgres(database, _) => by(database.url()),
            Store::MySql(database, _) => by(database.url()),
            Store::Redis(server) => by(&format!("{}/", server.url())),
        }
    }

    fn file_url(&self) -> String {
        format!("sqlite:{}", self.folder.file().display())
    }
}
