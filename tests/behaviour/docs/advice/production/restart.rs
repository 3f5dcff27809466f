//! Two processes with the page's layer on a PostgreSQL that restarts. All times are divided by a scale.

use std::{env, io, iter, process::Stdio, thread};

use sqlx::PgPool;
use support::{calls::until, example::Running, postgres, prelude::*, proxy::Proxy, sql::SqlPool};
use tokio::{
    net::TcpListener,
    task::{block_in_place, spawn_blocking},
};
use tower_idempotency::PostgresStore;

use super::layer;

/// The variable that turns the test's program into an instance.
const SCALE: &str = "TOWER_IDEMPOTENCY_RESTART_SCALE";
const OUTAGE: Duration = Duration::from_secs(60);

const LEASE: Duration = Duration::from_secs(30);
const WAIT: Duration = Duration::from_secs(25);

/// Each has a route and a key of its name. The route `rerun` is the control, which shows that the lease has expired.
const ROUTES: [&str; 2] = ["printed", "rerun"];

/// Serves a handler that inserts a row, and does not respond until the standard input ends.
async fn serve_in_this_process(scale: u32) {
    let pool = PgPool::connect(&env::var("DATABASE_URL").unwrap()).await.unwrap();
    let store = PostgresStore::new(pool.clone());
    store.migrate().await.unwrap();
    let end_of_input = spawn_blocking(|| io::read_to_string(io::stdin())).map(drop).shared();
    let handler = async move |attempt: Attempt| {
        sqlx::query("insert into charges values ($1)").bind(attempt.key().as_str()).execute(&pool).await.unwrap();
        println!("inserted");
        end_of_input.await;
        StatusCode::CREATED
    };
    let layer = layer(store).scope(|_| Some("user/7".into())).wait(WAIT / scale).lease(LEASE / scale);
    let app = Router::new()
        .route("/printed", post(handler.clone()).route_layer(layer.clone()))
        .route("/rerun", post(handler).route_layer(layer.on_abandoned(OnAbandoned::Rerun)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening on http://{}", listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

fn instance(database_url: &str, scale: u32, input: Stdio) -> (Running, String) {
    let mut command = support::process::command(thread::current().name().unwrap());
    command.stdin(input);
    let running = Running::start_quietly(command.env(SCALE, scale.to_string()).env("DATABASE_URL", database_url));
    let url = block_in_place(|| running.url());
    (running, url)
}

/// Repeats a request while its status is one of `retried`.
async fn pay(url: &str, route: &str, retried: &[u16]) -> Answer {
    let request = Request::post(format!("{url}/{route}")).header("idempotency-key", route);
    let request = request.body(Full::default()).unwrap();
    let http = Http::new(Version::Http1);
    let is_final = |answer: &Answer| !retried.contains(&answer.status.as_u16());
    until("a response", async || http.send(request.clone()).await.ok().filter(is_final)).await
}

/// Returns the keys of all rows, or `None` if a busy machine has stretched the outage beyond three times its length.
async fn rows_after_restart(scale: u32) -> Option<Vec<String>> {
    let server = postgres::Server::own();
    let database = server.database().await;
    database.pool(1).await.run("create table charges (idempotency_key text)").await;
    let proxy = Proxy::before(([127, 0, 0, 1], server.port()).into()).await;
    let proxied = database.url().replace(&format!(":{}/", server.port()), &format!(":{}/", proxy.port()));
    let (mut owner, owner_url) = instance(&proxied, scale, Stdio::piped());
    let (_other, other_url) = instance(database.url(), scale, Stdio::null());

    let start = Instant::now();
    for route in ROUTES {
        let url = owner_url.clone();
        let client = tokio::spawn(async move { pay(&url, route, &[409, 503]).await });
        block_in_place(|| iter::from_fn(|| owner.next_line()).find(|line| line == "inserted")).unwrap();
        client.abort();
    }
    server.stop().await;
    drop(owner.process.stdin.take());
    sleep(OUTAGE / scale).await;

    // The other instance reconnects first, and gets the retries.
    proxy.silence(true);
    server.start().await;
    join_all(ROUTES.map(|route| pay(&other_url, route, &[503]))).await;
    proxy.heal();
    proxy.cut();
    for route in ROUTES {
        assert_eq!(pay(&other_url, route, &[409, 503]).await.status, 201, "{route}");
    }
    let is_in_time = start.elapsed() < 3 * OUTAGE / scale;
    is_in_time.then_some(database.pool(1).await.column("select idempotency_key from charges order by 1", 0).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_of_postgres_under_two_processes_runs_a_handler_once() {
    if let Ok(scale) = env::var(SCALE) {
        return serve_in_this_process(scale.parse().unwrap()).await;
    }
    for scale in [20, 5, 1] {
        if let Some(rows) = rows_after_restart(scale).await {
            return assert_eq!(rows, ["printed", "rerun", "rerun"]);
        }
    }
    panic!("the instances did not recover in time at any scale");
}
