//! A graceful shutdown under load: axum stops, the layer drains, and no response is lost.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use http::HeaderMap;
use support::{calls::until, prelude::*};
use tokio::{net::TcpListener, runtime::Runtime, sync::oneshot};

const CLIENTS: usize = 64;

/// What was charged, by key.
type Charged = Arc<Mutex<HashMap<String, Vec<String>>>>;

/// A server on axum that charges, slowly enough to be interrupted.
struct App {
    address: String,
    ledger: Charged,
    stop: oneshot::Sender<()>,
    serving: tokio::task::JoinHandle<std::io::Result<()>>,
}

impl App {
    async fn start<S: Store>(layer: &IdempotencyLayer<S>) -> Self {
        let ledger = Charged::default();
        let charged = Arc::clone(&ledger);
        let charge = async move |headers: HeaderMap| {
            let key = headers["idempotency-key"].to_str().unwrap().to_owned();
            let receipt = format!("receipt {}", uuid::Uuid::new_v4());
            sleep(Duration::from_millis(3)).await;
            charged.lock().unwrap().entry(key).or_default().push(receipt.clone());
            sleep(Duration::from_millis(3)).await;
            (StatusCode::CREATED, receipt)
        };
        let app = Router::new().route("/pay", post(charge)).layer(layer.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (stop, stopped) = oneshot::channel();
        let server = axum::serve(listener, app).with_graceful_shutdown(async {
            let _ = stopped.await;
        });
        Self { address, ledger, stop, serving: tokio::spawn(server.into_future()) }
    }
}

/// Charges new keys, each again if it gets no answer, until the server takes no more; some requests are given up early.
async fn charge_until_the_end(
    address: String,
    client: usize,
    version: Version,
    over: Arc<AtomicBool>,
) -> Vec<(String, Bytes)> {
    let http = Http::new(version);
    let mut answers = Vec::new();
    for nth in 0.. {
        let key = format!("k-{client}-{nth}");
        loop {
            if over.load(Ordering::SeqCst) {
                return answers;
            }
            let request = Request::post(format!("http://{address}/pay")).header("idempotency-key", &key);
            let request = request.body(Full::from("{}")).unwrap();
            // Every fourth client hangs up while its charge is made.
            let patience = if client.is_multiple_of(4) { Duration::from_millis(4) } else { PATIENCE };
            match timeout(patience, http.send(request)).await {
                Ok(Ok(answer)) if answer.status == StatusCode::CREATED => {
                    answers.push((key, answer.body));
                    break;
                }
                Ok(Ok(answer)) => assert_eq!(answer.status, StatusCode::CONFLICT, "{answer:?}"),
                Ok(Err(_)) | Err(_) => {}
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
    unreachable!("the loop ends by the flag")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_under_load_loses_no_response_and_leaves_no_claim() {
    for version in VERSIONS {
        let store = fresh_store();
        let layer = IdempotencyLayer::new(store.clone());
        let app = App::start(&layer).await;
        let over = Arc::new(AtomicBool::new(false));
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| tokio::spawn(charge_until_the_end(app.address.clone(), client, version, Arc::clone(&over))))
            .collect();
        eventually(|| app.ledger.lock().unwrap().len() >= 4 * CLIENTS).await;

        app.stop.send(()).unwrap();
        timeout(PATIENCE, app.serving).await.expect("axum stops in time").unwrap().unwrap();
        assert_eq!(layer.drain(PATIENCE).await, 0);
        let at_the_end = app.ledger.lock().unwrap().clone();
        over.store(true, Ordering::SeqCst);
        let mut answers = Vec::new();
        for client in clients {
            answers.extend(client.await.unwrap());
        }

        let ledger = app.ledger.lock().unwrap().clone();
        assert_eq!(ledger, at_the_end, "nothing runs after the drain");
        for (key, receipts) in &ledger {
            assert_eq!(receipts.len(), 1, "{key} is charged once");
            let kept = store.lookup(&record(key)).await.unwrap().unwrap();
            let State::Completed(response) = kept.state else { panic!("{key} is left unfinished: {kept:?}") };
            assert_eq!(response.to_response().unwrap().body(), receipts[0].as_bytes());
        }
        assert!(answers.len() >= CLIENTS, "{}", answers.len());
        for (key, body) in answers {
            assert_eq!(ledger[&key][0].as_bytes(), body, "{key} got its receipt");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_drain_leaves_at_its_deadline_is_blocked_for_the_rest_of_its_lease_only() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let (store, charges) = (fresh_store(), Charges::held());
    let layer =
        || IdempotencyLayer::new(store.clone()).lease(Duration::from_millis(300)).on_abandoned(OnAbandoned::Rerun);
    let (process, ending) = (Runtime::new().unwrap(), layer());
    for key in KEYS {
        process.spawn(charge(&ending, key, &charges));
    }
    charges.runs.reach(3).await;

    assert_eq!(ending.drain(Duration::from_millis(1)).await, 3);
    process.shutdown_background();

    let (next, charges) = (layer(), Charges::free());
    for key in KEYS {
        // Unlike a new process, this one shares the store's connections with the runtime that has ended.
        let answer = until("the store is available", async || {
            let answer = retry(|| charge(&next, key, &charges)).await;
            (answer.status.is_success() || answer.problem() != "store-unavailable").then_some(answer)
        })
        .await;
        assert_eq!(answer.headers["x-attempt"], "2");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_a_retry_that_waits_for_another_instance() {
    let store = Arc::new(MemoryStore::new());
    let layer =
        || IdempotencyLayer::new(Arc::clone(&store)).wait(Duration::from_secs(20)).on_abandoned(OnAbandoned::Rerun);
    let (other, ending, held, charges) = (layer(), layer(), Charges::held(), Charges::free());
    let _first = held.begin(charge(&other, "k", &held)).await;
    let (retry, gone) = (tokio::spawn(charge(&ending, "k", &charges)), tokio::spawn(charge(&ending, "k", &charges)));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(ending.drain(Duration::from_secs(1)).await, 2);

    gone.abort();
    end_lease(&*store, "k").await;
    assert_eq!(ending.drain(PATIENCE).await, 0);
    assert_eq!(charges.runs.total(), 1, "the retry has run before the drain ended");
    assert_eq!(retry.await.unwrap().headers["x-attempt"], "2");
}
