//! `serve_until`: how one time limit is divided between a server's connections and the layer's runs.

use std::{
    future::pending,
    io,
    pin::{Pin, pin},
};

use axum::body::Body as AxumBody;
use support::{log::Log, prelude::*};
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(50);

type Stop = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A route whose handler takes some time, and the number of its runs that have started and ended.
struct Slow {
    app: Router,
    started: Runs,
    ended: Runs,
}

impl Slow {
    fn new(layer: &IdempotencyLayer<impl Store>, time: Duration) -> Self {
        let started = Runs::default();
        let ended = Runs::default();
        let counts = [started.clone(), ended.clone()];
        let handler = async move || {
            let [started, ended] = counts;
            started.count();
            sleep(time).await;
            ended.count();
        };
        Self { app: Router::new().route("/pay", post(handler)).route_layer(layer.clone()), started, ended }
    }

    /// Sends a request whose upload takes this long. As in a real server, its connection has a task of its own.
    fn connect(&self, key: &str, upload: Duration) -> JoinHandle<StatusCode> {
        let body = stream::once(sleep(upload).map(|()| Ok::<_, io::Error>("photo")));
        let request = Request::post("/pay").header("idempotency-key", key).body(AxumBody::from_stream(body));
        tokio::spawn(self.app.clone().oneshot(request.unwrap()).map(|response| response.unwrap().status()))
    }
}

/// Shuts a server down that waits for this connection. Returns the unfinished runs, and the seconds that it took.
async fn shut_down(layer: &IdempotencyLayer<impl Store>, connection: impl Future) -> (usize, u64) {
    let start = Instant::now();
    let server = async |stop: Stop| {
        stop.await;
        connection.await;
        Ok::<_, Infallible>(())
    };
    let left = layer.serve_until(async {}, LIMIT, server).await.unwrap();
    (left, start.elapsed().as_secs())
}

#[tokio::test(flavor = "multi_thread")]
async fn axum_stops_at_the_signal_and_a_handler_whose_client_has_left_still_ends() {
    let layer = IdempotencyLayer::new(fresh_store());
    let charges = Charges::held();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let signal = async {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"POST /pay HTTP/1.1\r\nhost: shop\r\nidempotency-key: k\r\n\r\n").await.unwrap();
        charges.runs.reach(1).await;
    };
    let stops = Runs::default();
    let server = async |stop| {
        axum::serve(listener, pay(&charges, &layer)).with_graceful_shutdown(stop).await?;
        stops.count();
        io::Result::Ok(())
    };
    let mut serving = pin!(layer.serve_until(signal, PATIENCE, server));
    tokio::select! {
        left = &mut serving => panic!("the shutdown has not waited for the handler: {left:?}"),
        () = stops.reach(1) => charges.let_go(1),
    }
    assert_eq!(serving.await.unwrap(), 0);
    assert!(matches!(layer.status(&record("k")).await.unwrap(), tower_idempotency::KeyStatus::Completed { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_needs_two_fifths_of_the_limit_ends_or_never_starts_whenever_its_upload_ends() {
    for seconds in 0..60 {
        let store = Arc::new(MemoryStore::new());
        let layer = IdempotencyLayer::new(Arc::clone(&store));
        // This run keeps the process alive for almost the whole limit.
        let _long = Slow::new(&layer, LIMIT - SECOND).connect("long", Duration::ZERO);
        let late = Slow::new(&layer, LIMIT / 5 * 2);
        let mut connection = late.connect("late", seconds * SECOND + SECOND / 2);
        assert_eq!(
            shut_down(&layer, async {
                _ = (&mut connection).await;
                pending::<()>().await
            })
            .await
            .0,
            0
        );

        let runs = usize::from(seconds < 30);
        assert_eq!((late.started.total(), late.ended.total()), (runs, runs), "after an upload of {seconds} s");
        sleep(LIMIT).await;
        assert_eq!(late.started.total(), runs, "nothing starts while the process exits");
        assert_eq!(store.lookup(&record("late")).await.unwrap().is_some(), runs == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_request_gets_503_and_a_late_retry_its_replay_until_the_next_server_starts() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let slow = Slow::new(&layer, SECOND);
    assert_eq!(slow.connect("old", Duration::ZERO).await.unwrap(), 200);
    let late = [slow.connect("new", 40 * SECOND), slow.connect("old", 40 * SECOND)];
    shut_down(&layer, pending::<()>()).await;
    assert_eq!(join_all(late).await.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [503, 200]);
    assert_eq!(slow.started.total(), 1);

    let signal = async { assert_eq!(slow.connect("new", Duration::ZERO).await.unwrap(), 200) };
    layer.serve_until(signal, LIMIT, |stop| stop.map(Ok::<_, Infallible>)).await.unwrap();
    assert_eq!(slow.started.total(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_late_retry_does_not_take_an_interrupted_run_over() {
    let store = Arc::new(MemoryStore::new());
    let layer = IdempotencyLayer::new(Arc::clone(&store)).on_abandoned(OnAbandoned::Rerun);
    interrupt(&layer, "k").await;
    let token = store.lookup(&record("k")).await.unwrap().unwrap().token;
    shut_down(&layer, pending::<()>()).await;
    assert_eq!(charge(&layer, "k", &Charges::free()).await.problem(), "too-many-runs");
    assert_eq!(store.lookup(&record("k")).await.unwrap().unwrap().token, token);
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_stalls_gets_three_fifths_of_the_limit_and_is_logged() {
    let (log, _guard) = Log::start();
    assert_eq!(shut_down(&IdempotencyLayer::new(MemoryStore::new()), pending::<()>()).await, (0, 30));
    assert_eq!(log.events("shutdown_incomplete", &["WARN", "runs=0", "has_connections=true"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_slow_handler_still_reaches_its_client() {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let connection = Slow::new(&layer, 40 * SECOND).connect("k", Duration::ZERO);
    let download = connection.then(|_| sleep(2 * SECOND));
    assert_eq!(shut_down(&layer, download).await, (0, 42));
    assert_eq!(log.events("shutdown_incomplete", &[]), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_hangs_gets_the_whole_limit_and_is_counted() {
    let (log, _guard) = Log::start();
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let slow = Slow::new(&layer, 10 * LIMIT);
    let connection = slow.connect("k", Duration::ZERO);
    slow.started.reach(1).await;
    connection.abort();
    assert_eq!(shut_down(&layer, connection).await, (1, 50));
    assert_eq!(log.events("shutdown_incomplete", &["runs=1", "has_connections=false"]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_server_is_returned_without_a_signal_after_the_runs_have_ended() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let slow = Slow::new(&layer, 5 * SECOND);
    let _connection = slow.connect("k", Duration::ZERO);
    slow.started.reach(1).await;
    // The server's connections are still open.
    let late = slow.connect("late", 2 * SECOND);
    let serving = tokio::spawn(async move { layer.serve_until(pending(), LIMIT, async |_| Err("failed")).await });
    assert_eq!(serving.await.unwrap(), Err("failed"));
    assert_eq!((slow.ended.total(), late.await.unwrap().as_u16()), (1, 503));
}

#[tokio::test]
async fn the_shutdown_of_an_axum_server_can_be_spawned() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let serving = tokio::spawn(async {
        let server = |stop| axum::serve(listener, Router::new()).with_graceful_shutdown(stop);
        IdempotencyLayer::new(MemoryStore::new()).serve_until(async {}, PATIENCE, server).await
    });
    assert_eq!(serving.await.unwrap().unwrap(), 0);
}

#[tokio::test]
async fn an_idle_server_stops_under_any_limit() {
    for limit in [Duration::ZERO, Duration::MAX] {
        let layer = IdempotencyLayer::new(MemoryStore::new());
        assert_eq!(layer.serve_until(async {}, limit, |stop| stop.map(Ok::<_, ()>)).await, Ok(0));
    }
}
