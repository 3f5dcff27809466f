//! Test helpers: a server, a raw HTTP/1.1 client, and a gate at which handlers wait.

use std::{
    future::{Ready, ready},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};
pub use std::{io, rc::Rc, time::Duration};

use actix_web::{
    App, FromRequest, HttpRequest, HttpServer,
    dev::{Payload, ServerHandle},
    error::ErrorUnauthorized,
    web::ServiceConfig,
};
pub use actix_web::{
    Error, HttpResponse,
    web::{self, Bytes, Data},
};
pub use futures_util::{StreamExt, stream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Semaphore,
    time::{sleep, timeout},
};
use tower_idempotency::SqliteStore;
pub use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Store};

pub const PATIENCE: Duration = Duration::from_secs(60);
pub const KEY: &str = "idempotency-key: k\r\n";
pub const ANNA: &str = "authorization: anna.1\r\n";

pub fn layer() -> IdempotencyLayer<MemoryStore> {
    IdempotencyLayer::new(MemoryStore::new())
}

pub fn recommended<S: Store>(store: S) -> IdempotencyLayer<S> {
    IdempotencyLayer::new(store).store_timeout(PATIENCE).recommended().actix_scope_from(|user: User| user.0)
}

/// Authenticates a token of the form `NAME.ANYTHING`, unless it has expired or was revoked.
pub struct User(pub String);

static REVOKED: Mutex<Vec<&str>> = Mutex::new(Vec::new());

pub fn revoke(token: &'static str) {
    REVOKED.lock().unwrap().push(token);
}

impl FromRequest for User {
    type Error = Error;
    type Future = Ready<Result<Self, Error>>;

    fn from_request(request: &HttpRequest, _: &mut Payload) -> Self::Future {
        let token = request.headers().get("authorization").and_then(|token| token.to_str().ok());
        let valid = token.filter(|token| !token.ends_with("expired") && !REVOKED.lock().unwrap().contains(token));
        let user = valid.and_then(|token| token.split_once('.')).map(|(name, _)| Self(name.to_owned()));
        ready(user.ok_or_else(|| ErrorUnauthorized("log in again")))
    }
}

/// Counts the handlers that reach it, and holds them until it is opened.
pub struct Gate {
    arrivals: AtomicUsize,
    barrier: Semaphore,
}

impl Default for Gate {
    fn default() -> Self {
        Self { arrivals: 0.into(), barrier: Semaphore::new(0) }
    }
}

impl Gate {
    pub fn count(&self) -> usize {
        self.arrivals.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub async fn pass(&self) -> usize {
        let number = self.count();
        self.opened().await;
        number
    }

    pub async fn opened(&self) {
        let _ = self.barrier.acquire().await;
    }

    pub fn is_open(&self) -> bool {
        self.barrier.is_closed()
    }

    pub fn open(&self) {
        self.barrier.close();
    }

    pub async fn reached(&self) {
        self.reached_by(1).await;
    }

    pub async fn reached_by(&self, handlers: usize) {
        eventually(async || self.arrivals.load(Ordering::SeqCst) >= handlers).await;
    }
}

pub async fn eventually(condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, wait).await.expect("the condition comes true");
}

/// A handler that is not `Send`, and waits at the gate.
pub async fn gated(gate: Data<Gate>) -> String {
    let word = Rc::new("run");
    let number = gate.pass().await;
    format!("{word} {number}")
}

pub struct Server {
    pub address: SocketAddr,
    pub handle: ServerHandle,
    pub gate: Arc<Gate>,
}

/// Serves one handler on every path, with the layer outside of the router.
pub fn guarded<H, Arguments>(layer: &IdempotencyLayer<impl Store>, handler: H) -> Server
where
    H: actix_web::Handler<Arguments, Output: actix_web::Responder> + Send,
    Arguments: actix_web::FromRequest + 'static,
{
    let layer = layer.clone();
    serve(move |app| {
        app.service(web::scope("").wrap(layer.clone()).route("/{path:.*}", web::to(handler.clone())));
    })
}

/// Starts a server that drops the future of a request as soon as its client stops sending.
pub fn serve(routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static) -> Server {
    serve_with(false, routes)
}

pub fn serve_with(allow_half_closed: bool, routes: impl Fn(&mut ServiceConfig) + Clone + Send + 'static) -> Server {
    let gate = Arc::new(Gate::default());
    let data = Data::from(gate.clone());
    let server = HttpServer::new(move || App::new().app_data(data.clone()).configure(&routes))
        .workers(2)
        .disable_signals()
        .client_request_timeout(PATIENCE)
        .h1_allow_half_closed(allow_half_closed)
        .bind("127.0.0.1:0")
        .unwrap();
    let (address, server) = (server.addrs()[0], server.run());
    let handle = server.handle();
    actix_web::rt::spawn(server);
    Server { address, handle, gate }
}

impl Server {
    /// Sends the head of a POST, and `body` as it is.
    pub async fn begin(&self, path: &str, headers: &str, body: &str) -> Client {
        Client::begin(self.address, path, headers, body).await
    }

    pub async fn post(&self, path: &str, headers: &str, body: &str) -> Response {
        self.begin(path, &format!("{headers}content-length: {}\r\n", body.len()), body).await.response().await
    }

    pub async fn pay(&self) -> Response {
        self.post("/", KEY, "").await
    }
}

pub struct Client {
    socket: TcpStream,
    read: Vec<u8>,
}

impl Client {
    pub async fn begin(address: SocketAddr, path: &str, headers: &str, body: &str) -> Self {
        let mut client = Self { socket: TcpStream::connect(address).await.unwrap(), read: Vec::new() };
        client.send(&format!("POST {path} HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n{headers}\r\n{body}")).await;
        client
    }

    pub async fn send(&mut self, text: &str) {
        self.socket.write_all(text.as_bytes()).await.unwrap();
    }

    pub async fn read_until(&mut self, text: &str) {
        while !String::from_utf8_lossy(&self.read).contains(text) {
            assert_ne!(timeout(PATIENCE, self.socket.read_buf(&mut self.read)).await.unwrap().unwrap(), 0);
        }
    }

    /// Resets the connection, which even a server that allows half-closed connections takes for a disconnect.
    pub fn reset(self) {
        self.socket.set_zero_linger().unwrap();
    }

    /// Returns when the server has closed its side too.
    pub async fn disconnect(mut self) {
        self.socket.shutdown().await.unwrap();
        self.response().await;
    }

    /// Reads until the connection ends, in whatever way. Without a response, the status is 0.
    pub async fn response(mut self) -> Response {
        let _ = timeout(PATIENCE, self.socket.read_to_end(&mut self.read)).await.unwrap();
        let text = String::from_utf8_lossy(&self.read).replace("HTTP/1.1 100 Continue\r\n\r\n", "");
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
        Response {
            status: head.get(9..12).map_or(0, |status| status.parse().unwrap()),
            head: head.into(),
            body: body.into(),
        }
    }
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    head: String,
    pub body: String,
}

impl Response {
    pub fn values(&self, name: &str) -> Vec<&str> {
        self.head.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
    }

    /// Returns the body, if this is a replay.
    pub fn replayed(&self) -> Option<&str> {
        (self.values("idempotent-replayed") == ["true"]).then_some(&self.body)
    }

    /// Asserts that this is `outcome-unknown`, and that it does not ask for a retry.
    #[track_caller]
    pub fn assert_blocked(&self) {
        assert!(self.status == 409 && self.body.contains("outcome-unknown"), "{self:?}");
        assert!(self.values("retry-after").is_empty(), "{self:?}");
    }

    /// Checks for the same rejection while it is retryable, because a call of the first run may still take effect.
    #[track_caller]
    pub fn assert_in_doubt(&self) {
        assert!(self.status == 409 && self.body.contains("outcome-unknown"), "{self:?}");
        assert!(!self.values("retry-after").is_empty(), "{self:?}");
    }
}

/// Creates a database with a table of charges, in a new folder.
pub async fn database(name: &str) -> (std::path::PathBuf, sqlx::SqlitePool, SqliteStore) {
    let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    let pool = sqlx::SqlitePool::connect_lazy_with(SqliteStore::options(folder.join("shop.db")));
    let store = SqliteStore::new(pool.clone());
    store.migrate().await.unwrap();
    sqlx::query("create table charges (name text)").execute(&pool).await.unwrap();
    (folder, pool, store)
}
