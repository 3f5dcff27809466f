//! The layer with poem and salvo: replays, and what happens when a client disconnects.

#[rustfmt::skip]
#[path = "../../../examples/recipes/poem.rs"]
mod in_poem;
#[rustfmt::skip]
#[path = "../../../examples/recipes/salvo.rs"]
mod in_salvo;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use poem::{
    IntoResponse as _, Route, Server as PoemServer, endpoint::make, listener::TcpAcceptor as PoemAcceptor, post,
};
use salvo::{
    Depot, FlowCtrl, Handler, Request, Response, Router, Server as SalvoServer, async_trait, conn::tcp::TcpAcceptor,
    http::StatusCode,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::timeout,
};
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore};

/// Far more than anything here takes, so that only a hang runs into it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Charges that wait until they are let go.
#[derive(Clone)]
struct Charges {
    runs: Arc<AtomicUsize>,
    gate: Arc<Semaphore>,
}

impl Charges {
    fn held() -> Self {
        Self { runs: Arc::default(), gate: Arc::new(Semaphore::new(0)) }
    }

    async fn charge(&self, extensions: &http::Extensions) -> String {
        let attempt = extensions.get::<Attempt>().map_or(0, Attempt::number);
        let run = self.runs.fetch_add(1, Ordering::SeqCst) + 1;
        self.gate.acquire().await.unwrap().forget();
        format!("charge {run}, attempt {attempt}")
    }

    async fn reach(&self, runs: usize) {
        let reached = async {
            while self.runs.load(Ordering::SeqCst) < runs {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(PATIENCE, reached).await.expect("the handler runs");
    }
}

#[async_trait]
impl Handler for Charges {
    async fn handle(&self, request: &mut Request, _: &mut Depot, response: &mut Response, _: &mut FlowCtrl) {
        let text = self.charge(request.extensions()).await;
        response.status_code(StatusCode::CREATED);
        response.render(text);
    }
}

async fn bind() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

async fn poem(charges: &Charges) -> SocketAddr {
    let (listener, address) = bind().await;
    let charges = charges.clone();
    let charge = make(move |request| {
        let charges = charges.clone();
        async move {
            let text = charges.charge(request.extensions()).await;
            Ok::<_, poem::Error>(text.with_status(poem::http::StatusCode::CREATED))
        }
    });
    let charge = Arc::new(charge);
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let guarded = || in_poem::guard(&layer, Route::new().at("/pay", post(Arc::clone(&charge))));
    let routes = Route::new().at("/pay", guarded()).nest("/orders", guarded()).nest("/refunds", guarded());
    tokio::spawn(PoemServer::new_with_acceptor(PoemAcceptor::from_tokio(listener).unwrap()).run(routes));
    address
}

async fn salvo(route: impl Fn() -> Router) -> SocketAddr {
    let nested = |prefix| Router::with_path(prefix).push(route());
    let router = Router::new().push(route()).push(nested("orders")).push(nested("refunds"));
    let (listener, address) = bind().await;
    let acceptor = TcpAcceptor::try_from(listener).unwrap();
    tokio::spawn(SalvoServer::new(acceptor).serve(router));
    address
}

async fn salvo_hoop(charges: &Charges) -> SocketAddr {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    salvo(|| Router::with_path("pay").hoop(in_salvo::hoop(&layer)).post(charges.clone())).await
}

async fn salvo_goal(charges: &Charges) -> SocketAddr {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let charges = charges.clone();
    let charge = move |request: http::Request<bytes::Bytes>| {
        let charges = charges.clone();
        async move {
            let text = charges.charge(request.extensions()).await;
            http::Response::builder().status(201).body(text).unwrap()
        }
    };
    salvo(|| Router::with_path("pay").post(in_salvo::goal(&layer, charge.clone()))).await
}

/// Sends a charge over a connection of its own.
async fn begin(server: SocketAddr, key: &str, body: &str) -> TcpStream {
    begin_at(server, "/pay", &format!("idempotency-key: {key}"), body).await
}

async fn begin_at(server: SocketAddr, path: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(server).await.unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nhost: a.example\r\n{headers}\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\nconnection: close\r\n\r\n{body}").as_bytes()).await.unwrap();
    stream
}

/// Reads what comes until the server closes the connection, in lower case.
async fn rest(mut stream: TcpStream) -> String {
    let mut answer = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("an answer in time").unwrap();
    String::from_utf8(answer).unwrap().to_lowercase()
}

async fn pay(server: SocketAddr, key: &str, body: &str) -> String {
    rest(begin(server, key, body).await).await
}

#[track_caller]
fn assert_answer(answer: &str, status: u16, replayed: bool, text: &str) {
    assert!(answer.starts_with(&format!("http/1.1 {status} ")), "{answer}");
    assert_eq!(answer.contains("\r\nidempotent-replayed: true\r\n"), replayed, "{answer}");
    assert!(answer.contains(text), "{answer}");
}

/// One run, its replay, a mismatch, and a retry while it runs.
async fn keeps_the_promises(server: SocketAddr, charges: &Charges) {
    let first = begin(server, "k", "{}").await;
    charges.reach(1).await;
    assert_answer(&pay(server, "k", "{}").await, 409, false, ":in-flight");
    charges.gate.add_permits(1);
    assert_answer(&rest(first).await, 201, false, "charge 1, attempt 1");
    assert_answer(&pay(server, "k", "{}").await, 201, true, "charge 1, attempt 1");
    assert_answer(&pay(server, "k", "[]").await, 400, false, ":key-reused");
    charges.gate.add_permits(1);
    assert_answer(&pay(server, "k2", "[]").await, 201, false, "charge 2, attempt 1");
}

/// Ends the connection while the handler runs, and returns what is left of it.
async fn go_away(server: SocketAddr, charges: &Charges) -> TcpStream {
    let mut gone = begin(server, "k", "{}").await;
    charges.reach(1).await;
    gone.shutdown().await.unwrap();
    gone
}

/// Retries until the key is not in flight any more.
async fn retry(server: SocketAddr, key: &str) -> String {
    loop {
        let answer = timeout(PATIENCE, pay(server, key, "{}")).await.expect("an answer in time");
        if !answer.contains(":in-flight") {
            return answer;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_poem_and_salvo_a_key_runs_once_and_is_replayed() {
    let charges = [(); 3].map(|()| Charges::held());
    let servers = [poem(&charges[0]).await, salvo_hoop(&charges[1]).await, salvo_goal(&charges[2]).await];
    for (server, charges) in servers.into_iter().zip(&charges) {
        keeps_the_promises(server, charges).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_poem_or_a_guarded_goal_of_salvo_changes_nothing() {
    let charges = Charges::held();
    let server = poem(&charges).await;
    // poem keeps the connection until the handler has ended.
    drop(go_away(server, &charges).await);
    charges.gate.add_permits(1);
    assert_answer(&retry(server, "k").await, 201, true, "charge 1, attempt 1");

    let charges = Charges::held();
    let server = salvo_goal(&charges).await;
    assert_eq!(rest(go_away(server, &charges).await).await, "", "salvo has let go of the request");
    charges.gate.add_permits(1);
    assert_answer(&retry(server, "k").await, 201, true, "charge 1, attempt 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_leaves_a_hoop_of_salvo_interrupts_the_run_and_blocks_the_retry() {
    let charges = Charges::held();
    let server = salvo_hoop(&charges).await;
    assert_eq!(rest(go_away(server, &charges).await).await, "", "salvo has let go of the request");
    charges.gate.add_permits(1);
    assert_answer(&retry(server, "k").await, 409, false, ":outcome-unknown");
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_another_nested_route_nor_another_caller_gets_the_response() {
    let charges = Charges::held();
    charges.gate.add_permits(3);
    for server in [poem(&charges).await, salvo_hoop(&charges).await, salvo_goal(&charges).await] {
        for (path, caller, status, is_replay, text) in [
            ("/orders/pay", "\r\nauthorization: anna", 201, false, "attempt 1"),
            ("/orders/pay", "\r\nauthorization: anna", 201, true, "attempt 1"),
            ("/refunds/pay", "\r\nauthorization: anna", 400, false, ":key-reused"),
            ("/orders/pay", "\r\nauthorization: ben", 400, false, ":key-reused"),
            ("/orders/pay", "", 400, false, ":key-reused"),
        ] {
            let request = begin_at(server, path, &format!("idempotency-key: k{caller}"), "{}").await;
            assert_answer(&rest(request).await, status, is_replay, text);
        }
    }
}
