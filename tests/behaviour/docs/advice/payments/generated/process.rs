//! A process of the shop: the printed code on a runtime of its own. Dropping that runtime is a crash.

use axum::Extension;
use serde_json::json;
use sqlx::{PgPool, postgres::PgPoolOptions};
use support::prelude::*;
use tokio::{
    runtime::{Builder, Runtime},
    task::{JoinHandle, spawn_blocking},
};
use tower_idempotency::{Once, PostgresStore};
use uuid::Uuid;

use super::{
    super::{
        super::{
            forms::{forms::Account, payment},
            production::buy,
            queues::{consumer::finish, orders},
        },
        gateway::Gateway,
    },
    Handler,
    database::Database,
};

/// A request or a message. Its key is made of the order's ID and the round.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Payment {
    pub(super) round: i64,
    pub(super) card: String,
}

/// A status and a body. A message has neither.
pub(super) type Page = (u16, String);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    /// Has no recovery scan, so nothing happens between two events of a story.
    Server,
    Recovery,
}

pub(super) struct Process {
    pub(super) store: Arc<Faulty<PostgresStore>>,
    /// The name of its database sessions.
    name: String,
    handler: Handler,
    app: App,
    runtime: Option<Runtime>,
}

enum App {
    Http(Server, IdempotencyLayer<Arc<Faulty<PostgresStore>>>),
    Queue(Once, orders::Shop),
}

impl Process {
    pub(super) async fn start(handler: Handler, database: &Database, gateway: Gateway, role: Role) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let name = format!("shop-{}", Uuid::new_v4());
        let options = database.options.clone().application_name(&name);
        let started = runtime.spawn(async move {
            let pool = PgPoolOptions::new().max_connections(2).acquire_timeout(PATIENCE).test_before_acquire(false);
            let pool = pool.connect_lazy_with(options);
            let store = Arc::new(Faulty::new(PostgresStore::new(pool.clone()).statement_time(PATIENCE)));
            (App::start(handler, Arc::clone(&store), pool, gateway, role).await, store)
        });
        let (app, store) = started.await.unwrap();
        Self { store, name, handler, app, runtime: Some(runtime) }
    }

    pub(super) async fn crash(&mut self, database: &Database) {
        let runtime = self.runtime.take();
        spawn_blocking(move || drop(runtime)).await.unwrap();
        database.end_sessions(&self.name).await;
    }

    /// Waits until no run or store write is left.
    pub(super) async fn drain(&self) {
        let left = match &self.app {
            App::Http(_, layer) => layer.drain(PATIENCE).await,
            App::Queue(once, _) => once.drain(PATIENCE).await,
        };
        assert_eq!(left, 0);
    }

    pub(super) async fn show(&self, order: &str) -> Page {
        self.call(Request::get(self.uri(&format!("/orders/{order}"))), String::new()).await.unwrap()
    }

    pub(super) fn pay(&self, order: &str, Payment { round, card }: &Payment) -> JoinHandle<Page> {
        match (&self.app, self.handler) {
            (App::Queue(once, shop), _) => {
                let message = json!({ "id": order, "round": round, "item": "chair", "card": card }).to_string();
                let once = once.clone();
                let shop = shop.clone();
                self.runtime.as_ref().unwrap().spawn(async move {
                    // With no time for retries, the first error makes a dead letter.
                    finish(&once, &shop, message.as_bytes(), Duration::ZERO).await;
                    Page::default()
                })
            }
            (_, Handler::Form) => {
                let request = Request::post(self.uri(&format!("/orders/{order}")));
                let request = request.header("content-type", "application/x-www-form-urlencoded");
                self.call(request, format!("key={order}.{round}&card={card}"))
            }
            _ => {
                let request = Request::post(self.uri("/buy")).header("content-type", "application/json");
                let request = request.header("idempotency-key", format!("{order}.{round}"));
                self.call(request, json!({ "item": 1, "card": card }).to_string())
            }
        }
    }

    fn uri(&self, path: &str) -> String {
        let App::Http(server, _) = &self.app else { panic!("a consumer has no routes") };
        server.uri(path)
    }

    /// The client runs in the process too, so a crash leaves no response behind.
    fn call(&self, request: http::request::Builder, body: String) -> JoinHandle<Page> {
        let request = request.body(body.into()).unwrap();
        self.runtime.as_ref().unwrap().spawn(async {
            let Ok(response) = Http::new(Version::Http1).send(request).await else { return Page::default() };
            (response.status.as_u16(), response.text().to_owned())
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl App {
    async fn start(
        handler: Handler,
        store: Arc<Faulty<PostgresStore>>,
        pool: PgPool,
        gateway: Gateway,
        role: Role,
    ) -> Self {
        let configure = |layer: IdempotencyLayer<_>| {
            let layer = layer.store_timeout(PATIENCE);
            if role == Role::Server { layer.without_search() } else { layer }
        };
        match handler {
            Handler::Form => {
                let shop = payment::Shop { pool, gateway };
                let layer = configure(payment::payment_layer(store, shop.clone()));
                let routes = payment::payments(layer.clone(), shop).layer(Extension(Account(1)));
                Self::Http(serve(routes).await, layer)
            }
            Handler::Buy => {
                // The page's own layer needs an encrypted store, whose records the oracle could not read.
                let shop = buy::Shop { pool, gateway };
                let own = shop.clone();
                let layer = IdempotencyLayer::new(store).resumable().scope(|_| Some("user/1".into()));
                let layer =
                    configure(layer.recover_from("purchase", |attempt, order| buy::fulfil(attempt, own, order)));
                let routes = Router::new().route("/buy", post(buy::buy)).route_layer(layer.clone());
                Self::Http(serve(routes.with_state(shop)).await, layer)
            }
            Handler::Consumer => {
                let shop = orders::Shop { pool, gateway };
                let once = orders::start(store, shop.clone()).store_timeout(PATIENCE);
                let once = if role == Role::Server { once.without_search() } else { once };
                // Until its first use, a `Once` waits for a whole lease before it starts its recovery scan.
                let _unknown = once.status::<()>(&record("unused")).await.unwrap();
                Self::Queue(once, shop)
            }
        }
    }
}
