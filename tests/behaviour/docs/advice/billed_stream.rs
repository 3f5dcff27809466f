//! A stream that is billed when it ends, as in `examples/recipes/billed_stream.rs`.

use std::{collections::BTreeSet, sync::Mutex};

use axum::{
    body::Body as AxumBody,
    extract::FromRequestParts,
    response::{IntoResponse, Response},
};
use http::request::Parts;
use sqlx::{PgConnection, PgPool};
use support::{postgres, prelude::*, sql::SqlPool};
use tokio::{sync::mpsc, task::yield_now};
use tower_idempotency::{
    PostgresStore,
    testing::crash::{self, AsyncTrial, is_final},
};
use uuid::Uuid;

#[rustfmt::skip]
#[path = "../../../../examples/recipes/billed_stream.rs"]
mod recipe;

const PIECES: [&str; 2] = ["Hello,\r\n", "world"];
const LIVE: &str = "data: {\"text\":\"Hello,\\r\\n\"}\n\ndata: {\"text\":\"world\"}\n\ndata: [DONE]\n\n";
const IN_ONE_PIECE: &str = "data: {\"text\":\"Hello,\\r\\nworld\"}\n\ndata: [DONE]\n\n";

/// The prompts whose next answer breaks off after its first piece.
static BREAKING: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(serde::Serialize, serde::Deserialize)]
pub(super) struct Answer {
    text: String,
    tokens: i64,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the provider has broken off")]
    Provider,
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        StatusCode::BAD_GATEWAY.into_response()
    }
}

pub(super) struct User(String);

impl<State: Sync> FromRequestParts<State> for User {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &State) -> Result<Self, Infallible> {
        Ok(Self(head.headers["authorization"].to_str().unwrap().into()))
    }
}

async fn hold_credit(tx: &mut PgConnection, user: &User) -> Result<i64, Error> {
    let insert = sqlx::query_scalar("insert into holds (name) values ($1) returning id");
    Ok(insert.bind(&user.0).fetch_one(tx).await?)
}

async fn bill(tx: &mut PgConnection, hold: i64, tokens: i64) -> Result<(), Error> {
    sqlx::query("insert into bills values ($1, $2)").bind(hold).bind(tokens).execute(tx).await?;
    Ok(())
}

async fn generate(_key: String, prompt: &str, pieces: &mpsc::Sender<String>) -> Result<Answer, Error> {
    for piece in PIECES {
        yield_now().await;
        _ = pieces.send(piece.into()).await;
        if BREAKING.lock().unwrap().remove(prompt) {
            return Err(Error::Provider);
        }
    }
    Ok(Answer { text: PIECES.concat(), tokens: 7 })
}

async fn database() -> (postgres::Database, PgPool) {
    let database = postgres::schema().await;
    let pool = database.pool(4).await;
    PostgresStore::new(pool.clone()).migrate_receipts().await.unwrap();
    pool.run("create table holds (id bigserial, name text); create table bills (hold bigint, tokens bigint)").await;
    (database, pool)
}

fn layer<S: Store>(store: S, pool: &PgPool) -> IdempotencyLayer<S> {
    let layer = IdempotencyLayer::new(store).store_timeout(PATIENCE).scope_from((), |User(name)| name);
    recipe::layer(layer, pool.clone())
}

/// A user, whose name is also the prompt.
struct Client {
    name: String,
    app: Router,
}

impl Client {
    fn new(name: Uuid, layer: &IdempotencyLayer<impl Store>, pool: &PgPool) -> Self {
        let app = Router::new().route("/", post(recipe::chat)).route_layer(layer.clone());
        Self { name: name.to_string(), app: app.with_state(pool.clone()) }
    }

    async fn open(&self) -> Response {
        let request = Request::post("/").header("authorization", &self.name).header("idempotency-key", "k");
        self.app.clone().oneshot(request.body(AxumBody::from(self.name.clone())).unwrap()).await.unwrap()
    }

    /// Returns the response's status and text, or `None` if the stream breaks off.
    async fn read(&self) -> Option<(StatusCode, String)> {
        let (head, body) = self.open().await.into_parts();
        let body = body.collect().await.ok()?.to_bytes();
        Some((head.status, String::from_utf8(body.into()).unwrap()))
    }
}

/// Returns the tokens of each bill of this user, and `open` for a hold that has no bill.
async fn bills(pool: &PgPool, name: Uuid) -> Vec<String> {
    let join = "select coalesce(tokens::text, 'open') from holds left join bills on hold = id";
    pool.column(&format!("{join} where name = '{name}'"), 0).await
}

/// Sends a request during which the provider breaks off, or else the bill fails.
async fn interrupt(client: &Client, pool: &PgPool, part: &str) {
    if part == "provider" {
        BREAKING.lock().unwrap().insert(client.name.clone());
    } else {
        pool.run("alter table bills add constraint fails check (false) not valid").await;
    }
    assert_eq!(client.read().await, None, "the stream ends with an error if the {part} fails");
    pool.run("alter table bills drop constraint if exists fails").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_whose_client_disconnects_is_billed_once_and_replayed() {
    let (_database, pool) = database().await;
    let layer = layer(PostgresStore::new(pool.clone()), &pool);
    let name = Uuid::new_v4();
    let client = Client::new(name, &layer, &pool);
    drop(client.open().await);
    assert_eq!(layer.drain(PATIENCE).await, 0);
    assert_eq!(bills(&pool, name).await, ["7"]);

    assert_eq!(client.read().await, Some((StatusCode::OK, LIVE.into())));
    assert_eq!(bills(&pool, name).await, ["7"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retry_of_a_broken_stream_gets_a_whole_answer_and_one_bill() {
    let (_database, pool) = database().await;
    let layer = layer(PostgresStore::new(pool.clone()), &pool);
    for (part, events) in [("provider", LIVE), ("bill", IN_ONE_PIECE)] {
        let name = Uuid::new_v4();
        let client = Client::new(name, &layer, &pool);
        interrupt(&client, &pool, part).await;
        assert_eq!(bills(&pool, name).await, ["open"]);
        assert_eq!(client.read().await, Some((StatusCode::OK, events.into())));
        assert_eq!(bills(&pool, name).await, ["7"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn if_nobody_retries_the_recovery_bills_a_finished_answer_and_returns_any_other_hold() {
    for (part, tokens, status, events) in [("provider", "0", 410, ""), ("bill", "7", 200, IN_ONE_PIECE)] {
        let (_database, pool) = database().await;
        let store = PostgresStore::new(pool.clone());
        let name = Uuid::new_v4();
        interrupt(&Client::new(name, &layer(store.clone(), &pool), &pool), &pool, part).await;

        let recovering = layer(store, &pool).recover_after(Duration::from_millis(100));
        let client = Client::new(name, &recovering, &pool);
        eventually_asked(async || bills(&pool, name).await != ["open"]).await;
        assert_eq!(recovering.drain(PATIENCE).await, 0);
        assert_eq!(client.read().await, Some((StatusCode::from_u16(status).unwrap(), events.into())));
        assert_eq!(bills(&pool, name).await, [tokens]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_point_leaves_one_hold_and_one_bill() {
    let (database, pool) = database().await;
    let report = crash::test_async(async |process| {
        let name = Uuid::new_v4();
        let url = database.url().to_owned();
        let send = move || {
            let pool = PgPool::connect_lazy(&url).unwrap();
            let client = Client::new(name, &layer(process.watch(PostgresStore::new(pool.clone())), &pool), &pool);
            async move { client.read().await.is_some_and(|(status, _)| is_final(status)) }
        };
        let pool = pool.clone();
        AsyncTrial::new(send, async move || assert_eq!(bills(&pool, name).await, ["7"]))
    });
    let report = report.await;
    assert!(report.is_safe(), "{report}");
}
