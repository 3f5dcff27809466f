//! PostgreSQL or MariaDB for tests: a shared or a private server, with a separate database for each test.

use std::{
    marker::PhantomData,
    sync::{Arc, Mutex, OnceLock},
    thread,
};

use futures_util::future::BoxFuture;
use sqlx::{Pool, pool::PoolOptions};
use uuid::Uuid;

use crate::servers::{Membership, PATIENCE, Program, Supervisor, installed};

/// What is special to a kind of server.
pub trait Hosted: sqlx::Database {
    /// What to say where a program is missing, and the package that has it.
    const MISSING: (&str, &str);
    /// The scheme and the user of an address, who may do everything.
    const USER: &str;
    /// The same as an application has it, which owns its database and nothing else.
    const APPLICATION: &str = Self::USER;
    /// The database of those who make others.
    const HOME: &str;
    const CREATE: &str;
    const DROP: &str;

    /// `None` where one is missing. A durable server syncs each commit, as one in production does.
    fn program(is_durable: bool) -> Option<Program>;

    /// The place of the server that all tests share.
    fn shared() -> &'static OnceLock<(Server<Self>, Membership)>;

    /// Sends a statement on a connection of its own.
    fn send(url: &str, statement: String) -> BoxFuture<'_, sqlx::Result<()>>;
}

pub struct Server<DB: Hosted> {
    port: u16,
    own: Option<Arc<Mutex<Supervisor>>>,
    kind: PhantomData<fn() -> DB>,
}

impl<DB: Hosted> Server<DB> {
    /// The server of all test processes that run at the same time. The first one starts it.
    #[track_caller]
    pub fn shared() -> &'static Self {
        let program = installed(DB::program(false), DB::MISSING.0, DB::MISSING.1);
        let (server, _) = DB::shared().get_or_init(|| {
            let membership = Membership::obtain(&program);
            (Self { port: membership.port(), own: None, kind: PhantomData }, membership)
        });
        server
    }

    /// A server for one test, which may stop it.
    #[track_caller]
    pub fn own() -> Self {
        Self::of(DB::program(true))
    }

    /// The same with a program that the caller has set up.
    #[track_caller]
    pub fn of(program: Option<Program>) -> Self {
        let program = installed(program, DB::MISSING.0, DB::MISSING.1);
        let (supervisor, port) = program.start();
        Self { port, own: Some(Arc::new(Mutex::new(supervisor))), kind: PhantomData }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The address of the server, as a user who may do everything.
    pub fn url(&self) -> String {
        self.url_of(DB::HOME)
    }

    fn url_of(&self, database: &str) -> String {
        format!("{}@127.0.0.1:{}/{database}", DB::USER, self.port)
    }

    /// Creates an empty database.
    pub async fn database(&self) -> Database<DB> {
        let name = format!("test_{}", Uuid::new_v4().simple());
        DB::send(&self.url(), DB::CREATE.replace("{}", &name)).await.unwrap();
        let drop_at = self.own.is_none().then(|| self.url());
        Database { url: self.url_of(&name), name, port: self.port, drop_at, kind: PhantomData }
    }

    /// Creates one that lives as long as the process.
    pub async fn lasting_database(&self) -> &'static Database<DB> {
        Box::leak(Box::new(self.database().await))
    }

    /// Stops the server as a crash does: clients lose their connections without a word.
    pub async fn stop(&self) {
        self.order("stop").await;
    }

    /// Starts the stopped server on the port that it had.
    pub async fn start(&self) {
        self.order("start").await;
    }

    pub async fn order(&self, command: &'static str) {
        let supervisor = Arc::clone(self.own.as_ref().expect("a shared server is stopped by nobody"));
        // The runtime of the test stays free for the requests that this interrupts.
        tokio::task::spawn_blocking(move || supervisor.lock().unwrap().order(command)).await.unwrap();
    }
}

/// A database for one test. On a shared server it is dropped with this value, whoever is connected.
pub struct Database<DB: Hosted> {
    pub name: String,
    pub port: u16,
    url: String,
    drop_at: Option<String>,
    kind: PhantomData<fn() -> DB>,
}

impl<DB: Hosted> Database<DB> {
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The same database, whose connections get these parameters. Dropping it drops nothing.
    pub fn with_query(&self, query: &str) -> Self {
        let url = format!("{}?{query}", self.url);
        Self { url, name: self.name.clone(), port: self.port, drop_at: None, kind: PhantomData }
    }

    pub async fn pool(&self, connections: u32) -> Pool<DB> {
        Self::options(connections).connect(&self.url).await.unwrap()
    }

    /// The pool of an application, which does not look whether a connection is alive.
    pub async fn application_pool(&self, connections: u32) -> Pool<DB> {
        let url = self.url.replacen(DB::USER, DB::APPLICATION, 1);
        Self::options(connections).test_before_acquire(false).connect(&url).await.unwrap()
    }

    fn options(connections: u32) -> PoolOptions<DB> {
        PoolOptions::new().max_connections(connections).acquire_timeout(PATIENCE)
    }
}

impl<DB: Hosted> Drop for Database<DB> {
    fn drop(&mut self) {
        let Some(url) = self.drop_at.take() else { return };
        let statement = DB::DROP.replace("{}", &self.name);
        // A thread, because the runtime of the test cannot be waited for from within. Failing here costs only room.
        let dropping = thread::spawn(move || {
            let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
            let _ = runtime.block_on(async { tokio::time::timeout(PATIENCE, DB::send(&url, statement)).await });
        });
        let _ = dropping.join();
    }
}
