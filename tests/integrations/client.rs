//! The client layers: which requests get a key and which are retried. A flaky network never causes a second charge.

mod conflicts;
mod deadline;
mod middleware;
mod sent_key;
mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use fastrand::Rng;
use http::header;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use support::prelude::*;
use tokio::{
    io::{self, AsyncReadExt},
    net::{TcpListener, TcpStream},
};
use tower::{
    Service, ServiceBuilder,
    retry::{RetryLayer, budget::TpsBudget},
    timeout::TimeoutLayer,
};
use tower_idempotency::client::{BufferError, BufferLayer, KeyLayer, RetryPolicy, SentKey};

/// What a server does with one request.
#[derive(Clone, Copy)]
enum Does {
    Answer(u16, &'static [(&'static str, &'static str)]),
    Break,
}

use Does::{Answer, Break};

/// Plays a server that does one thing after the other, the last one for ever; returns the answer and when each try came.
async fn play(
    policy: RetryPolicy,
    request: Request<Full<Bytes>>,
    course: &[Does],
) -> (Result<StatusCode, BoxError>, Vec<Duration>) {
    let start = Instant::now();
    let tries = Arc::<Mutex<Vec<Duration>>>::default();
    let (seen, course) = (Arc::clone(&tries), course.to_vec());
    let server = service_fn(move |_: Request<Full<Bytes>>| {
        let mut seen = seen.lock().unwrap();
        seen.push(start.elapsed());
        let does = course[seen.len().min(course.len()) - 1];
        async move {
            match does {
                Break => Err(BoxError::from("the connection broke")),
                Answer(status, fields) => {
                    let head = Response::builder().status(status);
                    let head = fields.iter().fold(head, |head, (name, value)| head.header(*name, *value));
                    Ok(head.body(Full::<Bytes>::default()).unwrap())
                }
            }
        }
    });
    let answer = ServiceBuilder::new().layer(RetryLayer::new(policy)).service(server).oneshot(request).await;
    let tries = tries.lock().unwrap().clone();
    (answer.map(|answer| answer.status()), tries)
}

fn keyed() -> Request<Full<Bytes>> {
    Request::post("/").header("idempotency-key", "k").body(Full::from("{}")).unwrap()
}

#[tokio::test(start_paused = true)]
async fn what_says_later_is_repeated_and_nothing_else() {
    let later: &[Does] = &[
        Break,
        Answer(408, &[]),
        Answer(409, &[("retry-after", "1")]),
        Answer(425, &[]),
        Answer(429, &[]),
        Answer(500, &[]),
        Answer(502, &[]),
        Answer(503, &[("retry-after", "1")]),
        Answer(504, &[]),
        Answer(507, &[]),
        Answer(400, &[("stripe-should-retry", "true")]),
        Answer(400, &[("x-should-retry", "true")]),
    ];
    for first in later {
        let (answer, tries) = play(RetryPolicy::new(), keyed(), &[*first, Answer(201, &[])]).await;
        assert_eq!((answer.unwrap(), tries.len()), (StatusCode::CREATED, 2));
    }
    let last: &[Does] = &[
        Answer(201, &[]),
        Answer(301, &[]),
        Answer(400, &[]),
        Answer(401, &[]),
        Answer(404, &[]),
        // Without `Retry-After` it is done and cannot be replayed, or its outcome is unknown.
        Answer(409, &[]),
        Answer(413, &[]),
        // A retry would use the same connection.
        Answer(421, &[]),
        Answer(422, &[]),
        Answer(501, &[]),
        Answer(505, &[]),
        Answer(408, &[("idempotent-replayed", "true")]),
        Answer(500, &[("idempotent-replayed", "true")]),
        Answer(503, &[("stripe-should-retry", "false")]),
        Answer(503, &[("x-should-retry", "false")]),
    ];
    for only in last {
        let (_, tries) = play(RetryPolicy::new(), keyed(), &[*only]).await;
        assert_eq!(tries.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_key_only_an_idempotent_method_is_repeated() {
    for (method, tries_expected) in [
        (Method::GET, 3),
        (Method::HEAD, 3),
        (Method::OPTIONS, 3),
        (Method::PUT, 3),
        (Method::DELETE, 3),
        (Method::from_bytes(b"QUERY").unwrap(), 3),
        (Method::POST, 1),
        (Method::PATCH, 1),
        (Method::from_bytes(b"CHARGE").unwrap(), 1),
    ] {
        let request = Request::builder().method(&method).uri("/").body(Full::default()).unwrap();
        let (_, tries) = play(RetryPolicy::new(), request, &[Break, Answer(503, &[]), Answer(200, &[])]).await;
        assert_eq!(tries.len(), tries_expected, "{method}");
    }
    for empty in ["", "  ", "\"\""] {
        let request = Request::post("/").header("idempotency-key", empty).body(Full::default()).unwrap();
        let (_, tries) = play(RetryPolicy::new(), request, &[Break, Answer(200, &[])]).await;
        assert_eq!(tries.len(), 1, "{empty:?}, which a server may take for none");
    }
}

#[tokio::test(start_paused = true)]
async fn the_pauses_double_with_jitter_and_never_come_before_what_the_server_asks_for() {
    let policy = RetryPolicy::new().max_attempts(6).pauses(Duration::from_millis(100)..=Duration::from_millis(400));
    let (answer, tries) = play(policy.clone(), keyed(), &[Break]).await;
    assert_eq!(answer.unwrap_err().to_string(), "the connection broke", "the last error goes to the caller");
    let pauses: Vec<_> = tries.windows(2).map(|pair| pair[1] - pair[0]).collect();
    for (pause, longest) in pauses.iter().zip([100, 200, 400, 400, 400]) {
        // The timer is exact to the millisecond.
        let bounds = Duration::from_millis(longest / 2)..=Duration::from_millis(longest + 1);
        assert!(bounds.contains(pause), "{pauses:?}");
    }
    assert_eq!(pauses.len(), 5);

    let asked: &[(&str, &str)] =
        &[("date", "Sun, 06 Nov 1994 08:49:30 GMT"), ("retry-after", "Sun, 06 Nov 1994 08:49:37 GMT")];
    for (fields, seconds) in [(&[("retry-after", "3")][..], 3), (asked, 7)] {
        let (_, tries) = play(policy.clone(), keyed(), &[Answer(503, fields), Answer(201, &[])]).await;
        assert_eq!(tries[1].as_secs(), seconds);
    }
    let (answer, tries) = play(policy, keyed(), &[Answer(503, &[("retry-after", "61")])]).await;
    assert_eq!((answer.unwrap(), tries.len()), (StatusCode::SERVICE_UNAVAILABLE, 1), "nobody waits that long");
}

#[tokio::test(start_paused = true)]
async fn thirteen_attempts_outlast_the_lease_of_a_server_that_died() {
    for _ in 0..20 {
        let policy = RetryPolicy::new().max_attempts(13);
        let (_, tries) = play(policy, keyed(), &[Answer(409, &[("retry-after", "1")])]).await;
        assert!(tries[12].as_secs() >= 30, "{tries:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_requests_that_fail_together_do_not_come_back_together() {
    let policy = RetryPolicy::new().pauses(Duration::from_secs(10)..=Duration::from_secs(10));
    let play = || play(policy.clone(), keyed(), &[Break, Answer(201, &[])]);
    let pauses: BTreeSet<_> = join_all((0..20).map(|_| play())).await.into_iter().map(|it| it.1[1]).collect();
    assert!(pauses.len() > 10, "{pauses:?}");
}

#[tokio::test(start_paused = true)]
async fn the_budget_bounds_the_retries_of_all_requests_together() {
    let policy = RetryPolicy::new().max_attempts(1000).pauses(Duration::ZERO..=Duration::ZERO).budget(TpsBudget::new(
        Duration::from_secs(10),
        2,
        0.0,
    ));
    let mut tries = 0;
    for _ in 0..50 {
        tries += play(policy.clone(), keyed(), &[Break]).await.1.len();
    }
    // 50 first tries, and two retries for each of the ten seconds.
    assert_eq!(tries, 50 + 20);
}

#[tokio::test]
async fn each_unsafe_request_without_a_key_gets_a_fresh_one_and_keeps_it_through_its_retries() {
    let seen = Arc::<Mutex<Vec<Option<HeaderValue>>>>::default();
    let noted = Arc::clone(&seen);
    let mut client = ServiceBuilder::new()
        .layer(KeyLayer::new().header(HeaderName::from_static("x-key")))
        .layer(RetryLayer::new(
            RetryPolicy::new().header(HeaderName::from_static("x-key")).pauses(Duration::ZERO..=Duration::ZERO),
        ))
        .service(service_fn(move |request: Request<()>| {
            let mut noted = noted.lock().unwrap();
            noted.push(request.headers().get("x-key").cloned());
            let result = if noted.len() % 2 == 1 && request.method() != Method::GET {
                Err("broken")
            } else {
                Ok(Response::new(()))
            };
            async move { result }
        }));
    for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
        let request = Request::builder().method(method).uri("/").body(()).unwrap();
        client.ready().await.unwrap().call(request).await.unwrap();
    }
    let own = Request::post("/").header("x-key", "mine").body(()).unwrap();
    client.ready().await.unwrap().call(own).await.unwrap();
    client.ready().await.unwrap().call(Request::get("/").body(()).unwrap()).await.unwrap();

    let seen = seen.lock().unwrap();
    assert_eq!(seen.len(), 11);
    for pair in seen[..10].chunks(2) {
        assert!(pair[0].is_some() && pair[0] == pair[1], "{pair:?}");
    }
    let uuids: BTreeSet<_> = seen[..8].iter().flatten().map(|key| key.to_str().unwrap()).collect();
    assert!(uuids.len() == 4 && uuids.iter().all(|key| uuid::Uuid::parse_str(key).unwrap().get_version_num() == 4));
    assert_eq!((&seen[8], &seen[10]), (&Some(HeaderValue::from_static("mine")), &None));
}

#[tokio::test(start_paused = true)]
async fn a_key_in_x_idempotency_key_is_a_key() {
    let request = || Request::post("/").header("x-idempotency-key", "k").body(Full::default()).unwrap();
    let (_, tries) = play(RetryPolicy::new(), request(), &[Break, Answer(200, &[])]).await;
    assert_eq!(tries.len(), 2);
    let echo = service_fn(async |request: Request<Full<Bytes>>| Ok::<_, Infallible>(request.headers().clone()));
    let sent = ServiceBuilder::new().layer(KeyLayer::new()).service(echo).oneshot(request()).await.unwrap();
    assert_eq!(
        (sent.len(), &sent["x-idempotency-key"]),
        (1, &HeaderValue::from_static("k")),
        "a second key is refused"
    );
}

#[tokio::test]
async fn keys_are_quoted_where_that_is_wanted() {
    let echo =
        service_fn(async |request: Request<()>| Ok::<_, Infallible>(request.headers()["idempotency-key"].clone()));
    let client = ServiceBuilder::new().layer(KeyLayer::new().quoted()).service(echo);
    let key = client.oneshot(Request::post("/").body(()).unwrap()).await.unwrap();
    let inner = key.to_str().unwrap().strip_prefix('"').unwrap().strip_suffix('"').unwrap();
    assert!(uuid::Uuid::parse_str(inner).is_ok());
}

#[tokio::test]
async fn a_response_over_the_limit_is_an_error_that_says_so() {
    let server = service_fn(async |_: Request<()>| Ok::<_, BoxError>(Response::new(Full::<Bytes>::from("four"))));
    let of = |limit| ServiceBuilder::new().layer(BufferLayer::new().limit(limit)).service(server);
    let whole = of(4).oneshot(Request::new(())).await.unwrap().into_body().collect().await.unwrap().to_bytes();
    assert_eq!(whole, "four");
    let error: BufferError = of(3).oneshot(Request::new(())).await.unwrap_err();
    assert!(error.is_too_long());
}

/// Answers for ever with a head and a body of which four bytes come; returns the error and when each try came.
async fn read_in_vain(
    status: u16,
    retry_after: &'static str,
    whole: bool,
    boxed: bool,
) -> (Option<StatusCode>, Vec<Duration>) {
    let start = Instant::now();
    let tries = Arc::<Mutex<Vec<Duration>>>::default();
    let seen = Arc::clone(&tries);
    let server = service_fn(move |_: Request<Full<Bytes>>| {
        seen.lock().unwrap().push(start.elapsed());
        let end = if whole { Ok(Bytes::new()) } else { Err("the connection broke") };
        let body = axum::body::Body::from_stream(stream::iter([Ok(Bytes::from("four")), end]));
        let head = Response::builder().status(status).header(header::RETRY_AFTER, retry_after);
        async move { Ok::<_, Infallible>(head.body(body).unwrap()) }
    });
    let (retries, buffer) = (RetryLayer::new(RetryPolicy::new().max_attempts(2)), BufferLayer::new().limit(3));
    let buffer = if whole { buffer } else { buffer.limit(4) };
    let error = if boxed {
        let each = TimeoutLayer::new(PATIENCE);
        let client = ServiceBuilder::new().layer(retries).layer(each).layer(buffer).service(server);
        *client.oneshot(keyed()).await.unwrap_err().downcast::<BufferError>().unwrap()
    } else {
        ServiceBuilder::new().layer(retries).layer(buffer).service(server).oneshot(keyed()).await.unwrap_err()
    };
    assert_eq!(error.is_too_long(), whole);
    let tries = tries.lock().unwrap().clone();
    (error.head().map(|head| head.status), tries)
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_too_long_is_not_asked_for_again_unless_it_says_later() {
    for boxed in [false, true] {
        let (status, tries) = read_in_vain(201, "", true, boxed).await;
        assert_eq!((status, tries.len()), (Some(StatusCode::CREATED), 1), "the caller learns that it was done");
        let (_, tries) = read_in_vain(503, "3", true, boxed).await;
        assert_eq!((tries.len(), tries[1].as_secs()), (2, 3));
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_that_breaks_off_is_asked_for_again_but_not_before_the_server_wants() {
    for boxed in [false, true] {
        assert_eq!(read_in_vain(201, "", false, boxed).await.1.len(), 2);
        let (_, tries) = read_in_vain(503, "3", false, boxed).await;
        assert_eq!((tries.len(), tries[1].as_secs()), (2, 3));
        assert_eq!(read_in_vain(503, "31536000", false, boxed).await.1.len(), 1, "nobody waits for a year");
    }
}

/// Passes connections on, and breaks most of them at a random byte in one of the directions.
async fn bad_network(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let broken = Arc::<AtomicUsize>::default();
    let counted = Arc::clone(&broken);
    tokio::spawn(async move {
        let mut random = Rng::with_seed(7);
        loop {
            let (client, _) = listener.accept().await.unwrap();
            let plan = (random.u8(..4) > 0).then(|| (random.bool(), random.u64(..400), random.bool()));
            tokio::spawn(pass(client, server, plan, Arc::clone(&counted)));
        }
    });
    (address, broken)
}

async fn pass(mut client: TcpStream, server: SocketAddr, plan: Option<(bool, u64, bool)>, broken: Arc<AtomicUsize>) {
    let Ok(mut server) = TcpStream::connect(server).await else { return };
    if plan.is_some_and(|(_, _, resets)| resets) {
        client.set_zero_linger().unwrap();
    }
    let most = |up| plan.filter(|(is_up, ..)| *is_up == up).map_or(u64::MAX, |(_, bytes, _)| bytes);
    let ((from_client, mut to_client), (from_server, mut to_server)) = (client.split(), server.split());
    let (mut from_client, mut from_server) = (from_client.take(most(true)), from_server.take(most(false)));
    tokio::select! {
        _ = io::copy(&mut from_client, &mut to_server) => {}
        _ = io::copy(&mut from_server, &mut to_client) => {}
    }
    broken.fetch_add(usize::from(from_client.limit() == 0 || from_server.limit() == 0), Ordering::SeqCst);
}

/// A shop behind a network that breaks.
struct BadNetworkShop {
    network: SocketAddr,
    broken: Arc<AtomicUsize>,
    ledger: Arc<Mutex<BTreeMap<String, Vec<String>>>>,
    layer: IdempotencyLayer<MemoryStore>,
}

const CHARGES: usize = 200;

impl BadNetworkShop {
    async fn open() -> Self {
        let ledger = Arc::<Mutex<BTreeMap<String, Vec<String>>>>::default();
        let charged = Arc::clone(&ledger);
        let charge = async move |attempt: Attempt, customer: String| {
            assert_eq!(attempt.number(), 1);
            let receipt = format!("receipt for {customer}, {}", "x".repeat(200));
            charged.lock().unwrap().entry(customer).or_default().push(receipt.clone());
            (StatusCode::CREATED, receipt)
        };
        let layer = IdempotencyLayer::new(MemoryStore::new());
        let app = Router::new().route("/charges", post(charge)).layer(layer.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (network, broken) = bad_network(listener.local_addr().unwrap()).await;
        tokio::spawn(axum::serve(listener, app).into_future());
        Self { network, broken, ledger, layer }
    }

    /// Charges each customer at once, through a client that tries often and soon, since the network here is worse than any.
    async fn charge_all<S, B>(&self, http: S) -> Vec<Bytes>
    where
        S: Service<Request<Bytes>, Response = Response<B>> + Clone,
        S::Error: Into<BoxError>,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let stubborn = RetryPolicy::new().max_attempts(200);
        let stubborn = stubborn.pauses(Duration::from_millis(1)..=Duration::from_millis(20));
        let client = ServiceBuilder::new()
            .layer(KeyLayer::new())
            .layer(RetryLayer::new(stubborn.budget(TpsBudget::new(Duration::from_secs(10), 100_000, 1.0))))
            .layer(TimeoutLayer::new(Duration::from_secs(5)))
            .layer(BufferLayer::new())
            .service(http);
        let pay = async |customer: usize| {
            let request = Request::post(format!("http://{}/charges?{customer}", self.network));
            let request = request.header(header::CONTENT_TYPE, "text/plain").body(Bytes::from(customer.to_string()));
            let answer = timeout(PATIENCE, client.clone().oneshot(request.unwrap())).await;
            let answer = answer.expect("an answer in time").unwrap();
            assert_eq!(answer.status(), StatusCode::CREATED);
            answer.into_body().collect().await.unwrap().to_bytes()
        };
        join_all((0..CHARGES).map(pay)).await
    }

    /// Each customer was charged once, and has the receipt of that.
    async fn assert_charged_once(&self, receipts: &[Bytes]) {
        assert_eq!(self.layer.drain(PATIENCE).await, 0);
        let ledger = self.ledger.lock().unwrap();
        assert_eq!((ledger.len(), receipts.len()), (CHARGES, CHARGES));
        for (customer, receipt) in receipts.iter().enumerate() {
            assert_eq!(ledger[&customer.to_string()], [std::str::from_utf8(receipt).unwrap()], "{customer}");
        }
        let broken = self.broken.load(Ordering::SeqCst);
        assert!(broken > CHARGES / 2, "the network broke {broken} connections only");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn through_a_network_that_breaks_each_charge_is_made_once_and_no_error_reaches_the_caller() {
    let shop = BadNetworkShop::open().await;
    let http = Client::builder(TokioExecutor::new()).build_http::<Full<Bytes>>();
    let http = ServiceBuilder::new().map_request(|request: Request<Bytes>| request.map(Full::new)).service(http);
    shop.assert_charged_once(&shop.charge_all(http).await).await;

    let shop = BadNetworkShop::open().await;
    let reqwest = ServiceBuilder::new()
        .map_request(|request: Request<Bytes>| reqwest::Request::try_from(request).unwrap())
        .map_response(Response::<reqwest::Body>::from)
        .service(reqwest::Client::new());
    shop.assert_charged_once(&shop.charge_all(reqwest).await).await;
}
