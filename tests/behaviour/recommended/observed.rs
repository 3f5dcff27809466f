//! Finds out a layer's settings from what it does to requests and to its store. This needs a paused clock.

use std::{collections::BTreeMap, future::pending, panic::resume_unwind, sync::Mutex};

use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use support::hooks::{Hooked, Hooks, Written};
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_idempotency::{
    Once, StoredResponse,
    store::{Claim, Claimed, Cursor, Filter, Inspect, Page, RecordId, StoreError, Token},
};

use super::app::*;

pub(crate) type Layer = IdempotencyLayer<Arc<dyn Store>>;

/// Values by their names. A duration is in seconds.
pub(crate) type Observed = BTreeMap<&'static str, String>;

const MINUTE: Duration = Duration::from_secs(60);

/// Notes the calls that show a setting. The claim of the key `outage` never returns.
#[derive(Debug, Default)]
struct Spy(MemoryStore, Mutex<Observed>);

impl Spy {
    fn start() -> Arc<Hooked<Self>> {
        let spy = Arc::<Hooked<Self>>::default();
        ["purges", "scans"].into_iter().for_each(|name| spy.note(name, false));
        spy
    }

    fn note(&self, name: &'static str, value: impl ToString) {
        self.1.lock().unwrap().insert(name, value.to_string());
    }

    fn observed(&self) -> Observed {
        self.1.lock().unwrap().clone()
    }
}

#[async_trait]
impl Hooks for Spy {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        if id.key().as_str() == "outage" {
            pending::<()>().await;
        }
        self.note("lease", claim.lease.term.as_secs());
        self.note("abandoned keys expire", claim.lease.unsettled < 60 * 24 * 365 * MINUTE);
        self.0.claim(id, claim).await
    }

    async fn complete(&self, id: &RecordId, token: Token, response: &StoredResponse, retention: Duration) -> Written {
        self.note("retention", retention.as_secs());
        self.0.complete(id, token, response, retention).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.note("purges", true);
        self.0.purge(limit).await
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        self.note("scans", true);
        self.0.list(filter, after, limit).await
    }
}

/// Observes a layer with these options. The requests are forms, or else JSON with the key in `id` and in the header.
pub(crate) async fn observe(is_form: bool, options: impl FnOnce(Layer) -> Layer) -> Observed {
    let spy = Spy::start();
    let layer = options(Layer::new(Arc::clone(&spy) as _).scope(|_| Some("shop".into())));
    sleep(2 * MINUTE).await;
    spy.note("scans unused", &spy.observed()["scans"]);

    let runs = Runs::default();
    let counted = runs.clone();
    let handler = async move |body: String| {
        counted.count();
        match body {
            _ if body.contains("hangs") => pending::<()>().await,
            _ if body.contains("panics") => resume_unwind(Box::new(())),
            _ => {}
        }
    };
    let app = Router::new().route("/", post(handler)).layer(layer);
    // Returns the seconds until the response, or `never`.
    let send = |key: &str| {
        let request = Request::post("/").header("idempotency-key", key);
        let request = match is_form {
            true => request.header("content-type", "application/x-www-form-urlencoded").body(format!("key={key}")),
            false => request.header("content-type", "application/json").body(format!(r#"{{"id":"{key}"}}"#)),
        };
        let (start, response) = (Instant::now(), tokio::spawn(app.clone().oneshot(request.unwrap().map(Body::from))));
        let seconds = move |_| start.elapsed().as_secs().to_string();
        async move { timeout(60 * MINUTE, response).await.map_or("never".into(), seconds) }
    };
    send("succeeds").await;
    spy.note("store_timeout", send("outage").await);
    send("panics").await;
    send("panics").await;
    spy.note("reruns", runs.total() == 3);
    let hanging = send("hangs");
    sleep(Duration::from_millis(1)).await;
    spy.note("wait", send("hangs").await);
    spy.note("run_timeout", hanging.await);
    spy.observed()
}

/// Observes the `Once` that this function makes of a store.
pub(crate) async fn observe_once(once: impl FnOnce(Arc<dyn Store>) -> Once) -> Observed {
    let spy = Spy::start();
    let once = once(Arc::clone(&spy) as _);
    once.key("jobs", "k").run(async |_| Ok::<_, ()>(())).await.unwrap();
    sleep(MINUTE).await;
    spy.observed()
}
