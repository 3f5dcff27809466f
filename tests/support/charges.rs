//! A handler that a test can pause, and requests whose completion the test can observe.

use std::sync::Arc;

use axum::{
    Router,
    body::to_bytes,
    extract::{Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
    routing::post,
};
use http::StatusCode;
use tokio::{sync::Semaphore, task::JoinHandle};
use tower::ServiceExt;
use tower_idempotency::{IdempotencyKey, IdempotencyLayer, Scope, Store, store::RecordId, testing::Faulty};

use crate::{
    sockets::{Answer, Runs},
    two_instances::disconnect,
};

/// Charges that count their runs, and end when they are let go.
#[derive(Clone)]
pub struct Charges {
    pub runs: Runs,
    gate: Arc<Semaphore>,
}

impl Charges {
    /// Each charge waits until it is let go.
    pub fn held() -> Self {
        Self { runs: Runs::default(), gate: Arc::new(Semaphore::new(0)) }
    }

    /// No charge waits.
    pub fn free() -> Self {
        let charges = Self::held();
        charges.gate.add_permits(Semaphore::MAX_PERMITS);
        charges
    }

    /// Lets so many charges end, or takes so many steps.
    pub fn let_go(&self, charges: usize) {
        self.gate.add_permits(charges);
    }

    /// Sends a request, and waits until its charge has begun.
    pub async fn begin(&self, request: impl Future<Output = Answer> + Send + 'static) -> Running {
        let before = self.runs.total();
        let answer = tokio::spawn(request);
        self.runs.reach(before + 1).await;
        Running { answer, charges: self.clone() }
    }

    /// One step of a charge, for handlers of their own.
    pub async fn step(&self) {
        self.gate.acquire().await.unwrap().forget();
    }

    /// Counts a run, waits, and answers with 201 and the number of the run.
    pub async fn charge(&self) -> (StatusCode, String) {
        let run = self.runs.count();
        self.step().await;
        (StatusCode::CREATED, format!("charge {run}"))
    }
}

/// A request whose charge has begun.
pub struct Running {
    answer: JoinHandle<Answer>,
    charges: Charges,
}

impl Running {
    /// Lets the charge end.
    pub async fn end(self) -> Answer {
        self.charges.let_go(1);
        self.answer.await.unwrap()
    }
}

/// Serves the charges at `/pay` behind a layer.
pub fn pay<S: Store>(charges: &Charges, layer: &IdempotencyLayer<S>) -> Router {
    let charges = charges.clone();
    Router::new().route("/pay", post(async move || charges.charge().await)).layer(layer.clone())
}

/// Posts to `/pay` with the key `k` and these further headers, without a socket.
pub fn post_to(app: &Router, lines: &[(&str, &str)], body: &str) -> impl Future<Output = Answer> + Send + use<> {
    let request = http::Request::post("/pay").header("idempotency-key", "k");
    let request = lines.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let response = app.clone().oneshot(request.body(body.to_owned()).unwrap());
    async {
        let (head, body) = response.await.unwrap().into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        Answer { status: head.status, headers: head.headers, body, trailers: None }
    }
}

/// The record of a key where no scope is set.
pub fn record(key: &str) -> RecordId {
    RecordId::new(Scope::new(""), IdempotencyKey::new(key).unwrap())
}

/// Counts how requests come and go, as an outermost middleware.
#[derive(Clone, Default)]
pub struct Visits {
    pub arrived: Runs,
    pub answered: Runs,
    /// Those whose future was dropped unfinished.
    pub dropped: Runs,
}

impl Visits {
    /// Tells whether so many requests arrived, and none of them is there any more.
    pub fn over(&self, arrived: usize) -> bool {
        self.arrived.total() >= arrived && self.arrived.total() == self.answered.total() + self.dropped.total()
    }

    /// Counts the requests of an application.
    pub fn watch(&self, app: Router) -> Router {
        app.layer(from_fn_with_state(self.clone(), visit))
    }
}

async fn visit(State(visits): State<Visits>, request: Request, next: Next) -> Response {
    struct Visit(Visits, bool);
    impl Drop for Visit {
        fn drop(&mut self) {
            if self.1 { &self.0.answered } else { &self.0.dropped }.count();
        }
    }
    visits.arrived.count();
    let mut visit = Visit(visits, false);
    let response = next.run(request).await;
    visit.1 = true;
    response
}

/// Starts work on an instance of its own, and disconnects that instance for good as soon as the work has begun a charge.
/// The store cannot tell that from a crash. This function also works in real time.
pub async fn crash<S: Clone, F>(store: &S, start: impl FnOnce(Arc<Faulty<S>>, Charges) -> F)
where
    F: Future<Output: Send> + Send + 'static,
{
    let link = Arc::new(Faulty::new(store.clone()));
    let charges = Charges::held();
    tokio::spawn(start(Arc::clone(&link), charges.clone()));
    charges.runs.reach(1).await;
    disconnect(&link);
}
