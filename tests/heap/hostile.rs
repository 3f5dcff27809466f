//! The process's memory use stays bounded under abusive clients on real sockets.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{Router, routing::post};
use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use http::StatusCode;
use http_body_util::Full;
use support::{
    charges::{Charges, record},
    sockets::{Answer, Http, PATIENCE, Server, Version, eventually, keyed, serve},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};
use tower_http::timeout::TimeoutLayer;
use tower_idempotency::{IdempotencyLayer, MemoryStore, Store, store::State};

use crate::{alone, held};

/// A shop that counts its charges; the slow ones wait until they are let go.
struct GatedShop {
    server: Server,
    store: Arc<MemoryStore>,
    layer: Layer,
    charges: Charges,
}

type Layer = IdempotencyLayer<Arc<MemoryStore>>;

impl GatedShop {
    async fn open(store: MemoryStore, configured: impl FnOnce(Layer) -> Layer) -> Self {
        Self::with(store, configured, |app| app).await
    }

    async fn with(
        store: MemoryStore,
        configured: impl FnOnce(Layer) -> Layer,
        around: impl FnOnce(Router) -> Router,
    ) -> Self {
        let store = Arc::new(store);
        let layer = configured(IdempotencyLayer::new(Arc::clone(&store)));
        let charges = Charges::held();
        let [slow, quick] = [(); 2].map(|()| charges.clone());
        let slow = async move |body: Bytes| {
            slow.runs.count();
            slow.step().await;
            (StatusCode::CREATED, body.len().to_string())
        };
        let quick = async move || {
            quick.runs.count();
            (StatusCode::CREATED, "receipt")
        };
        let app = Router::new().route("/slow", post(slow)).route("/quick", post(quick)).layer(layer.clone());
        Self { server: serve(around(app)).await, store, layer, charges }
    }

    /// How many charges ran, and how many records there are.
    fn counts(&self) -> (usize, usize) {
        (self.charges.runs.total(), self.store.len())
    }

    /// Opens a connection and sends bytes.
    async fn raw(&self, bytes: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(self.server.addr).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream
    }

    async fn slow(&self, http: &Http, key: &str) -> Answer {
        http.post(&self.server, "/slow", key, "{}").await
    }

    async fn quick(&self, http: &Http, key: &str) -> Answer {
        http.post(&self.server, "/quick", key, "{}").await
    }

    /// Opens requests with these keys, and lets them end when so many run and the memory is measured.
    async fn open_at_once(&self, keys: Vec<String>, runs: usize) -> Vec<Answer> {
        // A few connections with many streams each, so that file descriptors do not limit it.
        let clients: Vec<_> = (0..20).map(|_| Http::new(Version::Http2)).collect();
        let before = held();
        let requests = keys.iter().enumerate().map(|(number, key)| self.slow(&clients[number % 20], key));
        let measured = async {
            self.charges.runs.reach(runs).await;
            let each = held().saturating_sub(before) / keys.len();
            assert!(each < 32 * 1024, "{each} bytes for each, client and server together");
            self.charges.let_go(keys.len());
        };
        tokio::join!(join_all(requests), measured).0
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bodies_that_never_end_hold_up_nobody_take_little_and_leave_nothing() {
    const SLOW: usize = 500;
    alone();
    let shop = GatedShop::open(MemoryStore::new(), |layer| layer).await;
    let http = Http::new(Version::Http1);
    shop.quick(&http, "first").await;
    let before = held();
    let mut slow = Vec::new();
    for number in 0..SLOW {
        let head = format!(
            "POST /slow HTTP/1.1\r\nhost: a\r\nidempotency-key: slow-{number}\r\ncontent-length: 1000000\r\n\r\n{{"
        );
        slow.push(shop.raw(head.as_bytes()).await);
    }
    // Byte by byte, as slowly as it gets.
    for _ in 0..20 {
        for stream in &mut slow {
            stream.write_all(b"x").await.unwrap();
        }
    }
    for number in 0..100 {
        assert_eq!(shop.quick(&http, &format!("quick-{number}")).await.status, StatusCode::CREATED);
    }
    let each = held().saturating_sub(before) / SLOW;
    // A connection of hyper has buffers of its own; what was announced is not allocated.
    assert!(each < 64 * 1024, "{each} bytes for each");
    assert_eq!(shop.counts(), (101, 101), "nothing is claimed before a body is complete");

    drop(slow);
    eventually(|| held().saturating_sub(before) < 1 << 20).await;
    assert_eq!((shop.counts(), shop.layer.drain(PATIENCE).await), ((101, 101), 0));
}

/// The layer waits for a body as long as the server lets it: this is how to limit that.
#[tokio::test(flavor = "multi_thread")]
async fn a_timeout_outside_of_the_layer_ends_a_body_that_is_too_slow_and_nothing_is_claimed() {
    alone();
    let limited = TimeoutLayer::with_status_code(StatusCode::REQUEST_TIMEOUT, Duration::from_millis(100));
    let shop = GatedShop::with(MemoryStore::new(), |layer| layer, |app| app.layer(limited)).await;
    let head =
        b"POST /slow HTTP/1.1\r\nhost: a\r\nidempotency-key: k\r\nconnection: close\r\ncontent-length: 10\r\n\r\n{";
    let mut stream = shop.raw(head).await;
    let mut answer = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("an end in time").unwrap();
    assert!(answer.starts_with(b"HTTP/1.1 408 "), "{}", String::from_utf8_lossy(&answer));
    assert_eq!(shop.counts(), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_open_requests_are_bounded_and_each_gets_a_response() {
    const OPEN: usize = 2000;
    alone();
    let shop = GatedShop::open(MemoryStore::new(), |layer| layer).await;
    let answers = shop.open_at_once((0..OPEN).map(|number| format!("k-{number}")).collect(), OPEN).await;
    assert!(answers.iter().all(|answer| answer.status == StatusCode::CREATED));
    assert_eq!((shop.counts(), shop.layer.drain(PATIENCE).await), ((OPEN, OPEN), 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_requests_with_one_key_are_one_run() {
    alone();
    let shop = GatedShop::open(MemoryStore::new(), |layer| layer.wait(PATIENCE).max_waiters(2000)).await;
    let answers = shop.open_at_once(vec!["k".to_owned(); 2000], 1).await;
    assert!(answers.iter().all(|answer| (answer.status, answer.text()) == (StatusCode::CREATED, "2")));
    assert_eq!(answers.iter().filter(|answer| !answer.is_replay()).count(), 1);
    assert_eq!(shop.counts(), (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_of_a_gibibyte_are_refused_at_the_limit_and_never_held() {
    const UPLOADS: usize = 8;
    const LIMIT: usize = 256 * 1024;
    alone();
    let shop = GatedShop::open(MemoryStore::new(), |layer| layer.request_limit(LIMIT)).await;
    let before = held();
    let most = Arc::<AtomicUsize>::default();
    let watching = tokio::spawn({
        let most = Arc::clone(&most);
        async move {
            loop {
                most.fetch_max(held().saturating_sub(before), Ordering::SeqCst);
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    // Chunked, and with a length that is a lie in both directions.
    let framings = ["transfer-encoding: chunked", "content-length: 1073741824", "content-length: 1073741824"];
    let upload = async |number: usize| {
        let framing = framings[number % framings.len()];
        let head = format!("POST /quick HTTP/1.1\r\nhost: a\r\nidempotency-key: k-{number}\r\n{framing}\r\n\r\n");
        let (mut from_server, mut to_server) = shop.raw(head.as_bytes()).await.into_split();
        let chunk = [b"10000\r\n", &[b'a'; 0x10000][..], b"\r\n"].concat();
        let sending = async {
            let mut sent = 0_usize;
            while sent < 1 << 30 && to_server.write_all(&chunk).await.is_ok() {
                sent += chunk.len();
            }
        };
        let reading = async {
            let mut answer = Vec::new();
            let _ = from_server.read_to_end(&mut answer).await;
            answer
        };
        let both = async { tokio::join!(sending, reading) };
        let ((), answer) = timeout(PATIENCE, both).await.expect("the server does not let the client wait");
        assert!(answer.is_empty() || answer.starts_with(b"HTTP/1.1 413 "), "{}", String::from_utf8_lossy(&answer));
    };
    join_all((0..UPLOADS).map(upload)).await;
    watching.abort();
    let most = most.load(Ordering::SeqCst);
    // Twice the limit while a buffer grows, and the buffers of a connection and of the client here.
    assert!(most < UPLOADS * (2 * LIMIT + 1024 * 1024), "{most} bytes at most");
    assert_eq!(shop.counts(), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_keys_on_a_full_store_is_refused_and_what_is_there_stays() {
    const ROOM: usize = 500;
    alone();
    let shop = GatedShop::open(MemoryStore::new().max_records(ROOM), |layer| layer).await;
    let http = Http::new(Version::Http1);
    let flood = async |from: usize| {
        let mut taken = Vec::new();
        for number in from..from + 250 {
            match shop.quick(&http, &format!("k-{number}")).await.status {
                StatusCode::CREATED => taken.push(number),
                status => assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE),
            }
        }
        taken
    };
    let floods = async {
        shop.charges.runs.reach(1).await;
        let taken = join_all((0..8).map(|part| flood(part * 250))).await.concat();
        assert_eq!((taken.len(), shop.counts()), (ROOM - 1, (ROOM, ROOM)));
        let before = held();
        join_all((10..18).map(|part| flood(part * 250))).await;
        assert!(held().saturating_sub(before) < 1 << 20, "refused keys take no memory");
        for number in taken.iter().take(20) {
            assert!(shop.quick(&http, &format!("k-{number}")).await.is_replay());
        }
        shop.charges.let_go(1);
    };
    let (in_flight, ()) = tokio::join!(shop.slow(&http, "slow"), floods);
    assert_eq!(in_flight.status, StatusCode::CREATED);
    assert!(shop.slow(&http, "slow").await.is_replay());
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_are_opened_and_reset_by_the_thousand_run_each_key_once_and_leave_nothing() {
    const STREAMS: usize = 3000;
    alone();
    let shop = GatedShop::open(MemoryStore::new(), |layer| layer).await;
    shop.charges.let_go(10 * STREAMS);
    shop.quick(&Http::new(Version::Http2), "first").await;
    let before = held();
    for round in 0..10 {
        // A server may close a connection on which too much is reset.
        let http = Http::new(Version::Http2);
        let streams = (0..STREAMS / 10).map(|number| {
            let request = keyed(&shop.server, "/slow", &format!("k-{}", (round * STREAMS / 10 + number) / 2));
            let request = request.body(Full::from("{}")).unwrap();
            let http = http.clone();
            async move {
                tokio::select! {
                    biased;
                    _ = http.try_open(request) => {}
                    () = sleep(Duration::from_micros(200 * (number as u64 % 10))) => {}
                }
            }
        });
        join_all(streams).await;
    }
    // The server may still read what was sent before the last connection ended.
    let is_done = |number: usize| {
        let id = record(&format!("k-{number}"));
        let record = shop.store.lookup(&id).now_or_never().expect("memory does not wait").unwrap();
        record.is_none_or(|record| matches!(record.state, State::Completed(_)))
    };
    eventually(|| (0..STREAMS / 2).all(is_done)).await;
    eventually(|| shop.charges.runs.total() == shop.store.len()).await;
    assert_eq!(shop.layer.drain(PATIENCE).await, 0);
    let keys = shop.store.len();
    assert!(keys <= STREAMS / 2 + 1);
    let records = keys * (MemoryStore::RECORD_OVERHEAD + 300);
    eventually(|| held().saturating_sub(before) < records + (1 << 20)).await;
}
