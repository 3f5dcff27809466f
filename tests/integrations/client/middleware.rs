//! The middleware for reqwest, over real sockets: whatever goes wrong, one charge is made and the caller gets it.

mod crash;
mod limits;
mod stacked;

use reqwest_middleware::{ClientBuilder, ClientWithMiddleware};
use tokio::{io::AsyncWriteExt, sync::Notify};
use tower_idempotency::client::ReqwestMiddleware;

use super::*;

const RECEIPT: &str = "a charge of 100 EUR";

/// What goes wrong with a payment.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Case {
    Nothing,
    /// The connection closes instead of the first response.
    Lost,
    /// The first response lacks its last bytes.
    BodyCut,
    /// The first response never arrives, and the connection stays open.
    Silent,
    /// The first connection closes while the handler runs, and the handler goes on until a retry got a 409.
    Slow,
    /// The same, but the server lets the retry wait.
    SlowWithWait,
    /// The handler responds with 503 twice.
    Busy,
    /// The handler responds with 503 for as long as its `Retry-After` says.
    BusyFor(u64),
    /// The handler charges and responds with a 500, which is stored.
    Stored500,
    /// The handler charges in a step and fails with this status, so only a retry finishes the work.
    AfterStep(u16),
}

/// A guarded handler behind a network that may spoil the first connection.
struct Till {
    url: String,
    charges: Runs,
    /// The key of each request that arrived, or an empty value.
    keys: Arc<Mutex<Vec<HeaderValue>>>,
    _server: Server,
}

impl Till {
    async fn open(case: Case) -> Self {
        let (charges, runs, conflicts) = (Runs::default(), Runs::default(), Runs::default());
        let keys = Arc::<Mutex<Vec<HeaderValue>>>::default();
        let (charged, refused, arrived) = (charges.clone(), conflicts.clone(), Arc::clone(&keys));
        let first = Arc::new(std::sync::OnceLock::new());
        let handler = async move |request: axum::extract::Request| {
            let (run, start) = (runs.count(), *first.get_or_init(Instant::now));
            let busy = |seconds: u64| Err((StatusCode::SERVICE_UNAVAILABLE, [("retry-after", seconds.to_string())]));
            match case {
                Case::Busy if run <= 2 => return busy(0),
                Case::BusyFor(seconds) if start.elapsed().as_secs() < seconds => return busy(seconds),
                Case::AfterStep(status) => {
                    let attempt = request.extensions().get::<Attempt>().unwrap().clone();
                    attempt.step("charge", |_| async { Ok::<_, Infallible>(charged.count()) }).await.unwrap();
                    return Ok((StatusCode::from_u16(if run == 1 { status } else { 201 }).unwrap(), RECEIPT));
                }
                _ => drop(charged.count()),
            }
            match case {
                Case::Slow => refused.reach(1).await,
                Case::SlowWithWait => eventually(|| arrived.lock().unwrap().len() > 1).await,
                Case::Stored500 => return Ok((StatusCode::INTERNAL_SERVER_ERROR, RECEIPT)),
                _ => {}
            }
            Ok((StatusCode::CREATED, RECEIPT))
        };
        let mut layer = IdempotencyLayer::new(MemoryStore::new());
        if matches!(case, Case::SlowWithWait | Case::Stored500 | Case::AfterStep(_)) {
            layer = layer.recommended().scope(|_| Some(Scope::new("everyone")));
        }
        if matches!(case, Case::AfterStep(_)) {
            layer = layer.resumable();
        }
        let noted = Arc::clone(&keys);
        let app = ServiceBuilder::new()
            .map_request(move |request: Request<Incoming>| {
                let key = request.headers().get("idempotency-key").cloned();
                noted.lock().unwrap().push(key.unwrap_or(HeaderValue::from_static("")));
                request
            })
            .map_response(move |response: axum::response::Response| {
                if response.status() == StatusCode::CONFLICT {
                    conflicts.count();
                }
                response
            })
            .service(Router::new().route("/", post(handler)).route_layer(layer));
        let server = serve(app).await;
        let url = spoil_first_connection(server.addr, case, charges.clone()).await;
        Self { url, charges, keys, _server: server }
    }

    /// Pays, and checks that there was one key and one charge, and that the caller has the receipt. Returns the status,
    /// and whether it was replayed.
    async fn pay_once(&self, client: &ClientWithMiddleware) -> (u16, bool) {
        let key = SentKey::new();
        let response = client.post(&self.url).with_extension(key.clone()).body("100 EUR").send().await.unwrap();
        let seen = (response.status().as_u16(), response.headers().contains_key("idempotent-replayed"));
        assert_eq!(response.url().as_str(), self.url);
        assert_eq!(response.text().await.unwrap(), RECEIPT);
        assert_eq!(self.charges.total(), 1);
        assert_eq!(BTreeSet::from_iter(self.keys()), BTreeSet::from([key.get().unwrap()]));
        seen
    }

    fn keys(&self) -> Vec<HeaderValue> {
        self.keys.lock().unwrap().clone()
    }
}

/// Passes connections on to a server, and returns its own URL.
async fn spoil_first_connection(server: SocketAddr, case: Case, charges: Runs) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for case in std::iter::once(case).chain(std::iter::repeat(Case::Nothing)) {
            let (client, _) = listener.accept().await.unwrap();
            tokio::spawn(spoil(client, TcpStream::connect(server).await.unwrap(), case, charges.clone()));
        }
    });
    url
}

async fn spoil(mut client: TcpStream, mut server: TcpStream, case: Case, charges: Runs) {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let respond = async {
        match case {
            Case::Slow | Case::SlowWithWait => charges.reach(1).await,
            Case::Silent => std::future::pending().await,
            Case::Lost | Case::BodyCut => {
                let mut response = Vec::new();
                while !response.ends_with(RECEIPT.as_bytes()) {
                    response.push(from_server.read_u8().await.unwrap());
                }
                response.truncate(if case == Case::Lost { 0 } else { response.len() - 5 });
                to_client.write_all(&response).await.unwrap();
            }
            _ => drop(io::copy(&mut from_server, &mut to_client).await),
        }
    };
    tokio::select! {
        _ = io::copy(&mut from_client, &mut to_server) => {}
        () = respond => {}
    }
}

fn builder() -> ClientBuilder {
    ClientBuilder::new(reqwest::Client::builder().no_proxy().build().unwrap())
}

fn client(middleware: ReqwestMiddleware) -> ClientWithMiddleware {
    builder().with(middleware).build()
}

/// Pays with the default middleware. Returns the status, whether it was replayed, and the number of attempts.
async fn pay_when(case: Case) -> (u16, bool, usize) {
    let till = Till::open(case).await;
    let (status, is_replay) = till.pay_once(&client(ReqwestMiddleware::new())).await;
    (status, is_replay, till.keys().len())
}

#[tokio::test]
async fn a_payment_that_succeeds_is_sent_once() {
    assert_eq!(pay_when(Case::Nothing).await, (201, false, 1));
}

#[tokio::test]
async fn a_lost_response_is_replayed() {
    assert_eq!(pay_when(Case::Lost).await, (201, true, 2));
}

#[tokio::test]
async fn a_response_that_breaks_off_is_replayed() {
    assert_eq!(pay_when(Case::BodyCut).await, (201, true, 2));
}

#[tokio::test]
async fn a_silent_connection_is_replaced() {
    let till = Till::open(Case::Silent).await;
    let client = client(ReqwestMiddleware::new().timeout(Duration::from_millis(500)));
    assert_eq!(till.pay_once(&client).await.0, 201);
}

#[tokio::test]
async fn a_slow_handler_is_outlasted() {
    assert!(matches!(pay_when(Case::Slow).await, (201, true, 3..)));
}

#[tokio::test]
async fn a_retry_that_the_server_lets_wait_gets_the_response() {
    assert_eq!(pay_when(Case::SlowWithWait).await, (201, true, 2));
}

#[tokio::test]
async fn a_busy_server_is_asked_again() {
    assert_eq!(pay_when(Case::Busy).await, (201, false, 3));
}

#[tokio::test]
async fn a_busy_server_is_left_alone_for_as_long_as_it_asks() {
    assert_eq!(pay_when(Case::BusyFor(1)).await, (201, false, 2));
}

#[tokio::test]
async fn a_replayed_500_ends_the_retries() {
    assert_eq!(pay_when(Case::Stored500).await, (500, true, 2));
}

#[tokio::test]
async fn work_that_failed_after_a_step_is_finished() {
    for status in [408, 500, 507] {
        assert_eq!(pay_when(Case::AfterStep(status)).await, (201, false, 2), "{status}");
    }
}

#[tokio::test]
async fn the_key_of_a_failed_call_gets_its_charge() {
    let client = client(ReqwestMiddleware::new().policy(RetryPolicy::new().max_attempts(1)));
    for own in [None, Some("mine")] {
        for case in [Case::Lost, Case::AfterStep(500)] {
            let (till, key) = (Till::open(case).await, SentKey::new());
            let pay = || client.post(&till.url).body("100 EUR");
            let request = own.iter().fold(pay(), |request, own| request.header("idempotency-key", *own));
            let status = request.with_extension(key.clone()).send().await.ok().map(|it| it.status().as_u16());
            assert_eq!(status, (case != Case::Lost).then_some(500));

            let key = key.get().unwrap();
            assert_eq!(key == "mine", own.is_some());
            let response = pay().header("idempotency-key", key).send().await.unwrap();
            assert_eq!((response.status(), till.charges.total()), (StatusCode::CREATED, 1));
        }
    }
}

#[tokio::test]
async fn a_new_key_is_sent_in_the_header_of_the_policy() {
    let echo = async |headers: http::HeaderMap| format!("{:?}", headers.get("x-key").map(|key| key.len()));
    let server = serve(Router::new().route("/", post(echo).get(echo))).await;
    let policy = RetryPolicy::new().header(HeaderName::from_static("x-key"));
    let client = client(ReqwestMiddleware::new().policy(policy).quoted());
    for (method, length) in [(Method::POST, "Some(38)"), (Method::GET, "None")] {
        assert_eq!(client.request(method, server.uri("/")).send().await.unwrap().text().await.unwrap(), length);
    }
}
