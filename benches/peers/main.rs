//! The ticket shop of `benches/stores`, implemented with the crates `dbos` and `durare`. That benchmark creates the
//! tables and starts this program.
//!
//! Each crate is used in its cheapest safe form. The order is the workflow's input, so it needs no checkpoint, and the
//! workflow runs directly instead of from a queue. Besides the application's pool of 10 connections, each crate has 10
//! connections for its checkpoints, and one that listens for notifications.

use std::{
    env,
    error::Error,
    io::{self, Read},
    process::exit,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    thread,
};

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE},
    response::IntoResponse,
    routing::{MethodRouter, post},
};
use durare::{DurableContext, DurableEngine, PostgresProvider, Tx, WorkflowOptions, params};
use sqlx::{PgPool, query, query_scalar};
use tokio::net::TcpListener;

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The user, the show and the price.
type Order = (i64, i64, i64);

const SHOWS: i64 = 1000;
const OWN_CONNECTIONS: u32 = 11;

#[tokio::main]
async fn main() -> Outcome<()> {
    let [_, library, url] = &Vec::from_iter(env::args())[..] else {
        return Err("run `scripts/bench --peers payment --store postgres`".into());
    };
    thread::spawn(|| {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        exit(0);
    });
    let pool = PgPool::connect(url).await?;
    let route = if library == "dbos" { on_dbos(url, pool).await? } else { on_durare(url, pool).await? };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("{}", listener.local_addr()?);
    Ok(axum::serve(listener, Router::new().route("/v1/charges", route)).await?)
}

/// Authenticates, reads the price, and runs the workflow under the user's key.
fn route<F>(pool: PgPool, run: impl Fn(Order, String) -> F + Clone + Send + Sync + 'static) -> MethodRouter
where
    F: Future<Output = Outcome<String>> + Send,
{
    static REQUESTS: AtomicI64 = AtomicI64::new(0);
    let buy = async move |headers: HeaderMap| {
        let user = query_scalar("select user_id from tokens where token = $1").bind("anna").fetch_one(&pool).await?;
        let show = REQUESTS.fetch_add(1, Relaxed) % SHOWS;
        let price = query_scalar("select cents from shows where seats > 0 and id = $1").bind(show);
        let order = (user, show, price.fetch_one(&pool).await?);
        run(order, format!("{user}/{}", headers["idempotency-key"].to_str()?)).await
    };
    post(async move |headers| match buy(headers).await {
        Ok(charge) => {
            let body = format!(r#"{{"id":"{charge}"}}"#);
            (StatusCode::CREATED, [(CONTENT_TYPE, "application/json")], body).into_response()
        }
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    })
}

/// DBOS has no transactional step, so its booking may run twice, and has to notice that.
async fn book_once(pool: &PgPool, (user, show, cents): Order, charge: &str) -> sqlx::Result<()> {
    let mut tx = pool.begin().await?;
    let insert = query("insert into payments values ($1, $2, $3, $4) on conflict do nothing").bind(charge);
    if insert.bind(user).bind(cents).bind(show).execute(&mut *tx).await?.rows_affected() == 1 {
        query("update shows set seats = seats - 1 where seats > 0 and id = $1").bind(show).execute(&mut *tx).await?;
    }
    tx.commit().await
}

async fn on_dbos(url: &str, pool: PgPool) -> Outcome<MethodRouter> {
    let mut config = dbos::Config::new("shop", url);
    (config.max_connections, config.app_version) = (OWN_CONNECTIONS, Some("1".into()));
    // It has to outlive the server.
    let (engine, own) = (Box::leak(Box::new(dbos::DBOS::new(config))), pool.clone());
    let workflow = Arc::new(engine.register_workflow("payment", move |order: Order| {
        let pool = own.clone();
        async move {
            let id = dbos::workflow_id().expect("this is a workflow");
            let charge: String = dbos::step("charge", || async { dbos::Result::<_>::Ok(format!("ch_{id}")) }).await?;
            let book = || async {
                book_once(&pool, order, &charge).await.expect("the database works");
                dbos::Result::<_>::Ok(())
            };
            dbos::step("book", book).await?;
            dbos::Result::<_>::Ok(charge)
        }
    })?);
    engine.launch().await?;
    Ok(route(pool, move |order, id| {
        let workflow = Arc::clone(&workflow);
        async move {
            let options = dbos::RunOptions { workflow_id: Some(&id), ..Default::default() };
            Ok(workflow.run_with(order, options).await.map_err(|error| format!("{error:?}"))?)
        }
    }))
}

#[durare::step]
async fn charge_card(ctx: &DurableContext, key: String) -> durare::Result<String> {
    Ok(format!("ch_{key}"))
}

#[durare::transaction]
async fn book(ctx: &DurableContext, tx: &mut Tx<'_>, order: Order, charge: String) -> durare::Result<()> {
    let (user, show, cents) = order;
    tx.execute("insert into public.payments values (?, ?, ?, ?)", &params![charge, user, cents, show]).await?;
    tx.execute("update public.shows set seats = seats - 1 where seats > 0 and id = ?", &params![show]).await?;
    Ok(())
}

#[durare::workflow]
async fn payment(ctx: DurableContext, order: Order) -> durare::Result<String> {
    let charge = charge_card(&ctx, ctx.workflow_id().to_owned()).await?;
    book(&ctx, order, charge.clone()).await?;
    Ok(charge)
}

async fn on_durare(url: &str, pool: PgPool) -> Outcome<MethodRouter> {
    use sqlx_0_8::postgres::{PgConnectOptions, PgPoolOptions};

    query("create schema durare").execute(&pool).await?;
    let options = url.parse::<PgConnectOptions>()?.options([("search_path", "durare")]);
    let own = PgPoolOptions::new().max_connections(OWN_CONNECTIONS).connect_with(options).await?;
    let engine = DurableEngine::new(Arc::new(PostgresProvider::from_pool_with_schema(own, "durare")?)).await?;
    let engine: &'static DurableEngine = Box::leak(Box::new(engine));
    engine.launch().await?;
    Ok(route(pool, move |order, id| async move {
        Ok(engine.start_with(Payment, order, WorkflowOptions::with_id(id)).await?.await?)
    }))
}
