//! Calling a gateway in a step, as `docs/handlers.md` advises.

use std::{
    collections::HashMap,
    convert::Infallible,
    future::pending,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use axum::{
    Router,
    body::Body,
    extract::State,
    http::{Request, StatusCode},
    response::Response,
    routing::post,
};
use tokio::{runtime::Runtime, time::sleep};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, MemoryStore, StepError};

use super::gateway::Gateway;

type Charged = Result<(StatusCode, String), StepError<Infallible>>;

async fn create_charge(State(shop): State<CrashingShop>, attempt: Attempt, amount: String) -> Charged {
    let charge = attempt.step("charge", async |key| {
        shop.pass("before the gateway is called").await;
        let charge = shop.gateway.charge(key);
        shop.pass("after the gateway has charged").await;
        Ok(charge)
    });
    let charge = charge.await?;
    // The id of the charge is the key here, so writing it twice changes nothing.
    shop.books.lock().unwrap().insert(charge.clone(), amount);
    shop.pass("before the response is stored").await;
    Ok((StatusCode::CREATED, charge))
}

/// The state of the handler, whose process can die at a chosen point.
#[derive(Clone, Default)]
struct CrashingShop {
    gateway: Gateway,
    books: Arc<Mutex<HashMap<String, String>>>,
    /// Where the process dies, and how the test learns of it.
    dies: Option<(&'static str, mpsc::Sender<()>)>,
}

impl CrashingShop {
    async fn pass(&self, window: &str) {
        if let Some((_, died)) = self.dies.as_ref().filter(|(at, _)| *at == window) {
            died.send(()).unwrap();
            pending().await
        }
    }
}

/// Sends the client's request to a new process.
async fn pay(store: Arc<MemoryStore>, shop: CrashingShop) -> Response {
    let layer = IdempotencyLayer::new(store)
        .resumable()
        .scope(|_| Some("anna".into()))
        .wait(Duration::from_millis(1))
        .lease(Duration::from_millis(100));
    let app = Router::new().route("/charges", post(create_charge)).route_layer(layer).with_state(shop);
    let request = Request::post("/charges").header("Idempotency-Key", "order-7001").body(Body::from("100 EUR"));
    app.oneshot(request.unwrap()).await.unwrap()
}

#[test]
fn a_step_charges_once_wherever_the_process_dies() {
    for window in ["before the gateway is called", "after the gateway has charged", "before the response is stored"] {
        // Stands for a store that outlives the process, such as a database.
        let store = Arc::new(MemoryStore::new());
        let shop = CrashingShop::default();

        let (died, death) = mpsc::channel();
        let process = Runtime::new().unwrap();
        process.spawn(pay(store.clone(), CrashingShop { dies: Some((window, died)), ..shop.clone() }));
        death.recv().unwrap();
        process.shutdown_background();

        // The key is blocked until the lease ends. Then attempt 2 runs.
        let response = Runtime::new().unwrap().block_on(async {
            loop {
                let response = pay(store.clone(), shop.clone()).await;
                if response.status() != StatusCode::CONFLICT {
                    return response;
                }
                sleep(Duration::from_millis(20)).await;
            }
        });
        assert_eq!(response.status(), StatusCode::CREATED, "{window}");
        assert_eq!(shop.gateway.charges(), 1, "one charge: {window}");
        assert_eq!(shop.books.lock().unwrap().len(), 1, "one entry: {window}");
    }
}
