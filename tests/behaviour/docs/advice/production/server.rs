//! Several instances of the service on PostgreSQL, and their shutdown.

use std::{
    env, io, iter,
    process::{Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use support::{calls::until, example::Running, postgres, prelude::*, sql::SqlPool};
use tokio::{
    net::{TcpListener, TcpStream},
    task::{block_in_place, spawn_blocking},
};
use tower_idempotency::PostgresStore;

use super::{KEYS, SIGN_UP, layer, printed, router, send, service::AppState};

async fn instance(url: &str, state: &AppState) -> Router {
    let store = PostgresStore::connect(url).await.unwrap();
    store.migrate().await.unwrap();
    router(layer(store), state)
}

/// Repeats the request after a 503, which a busy machine can cause.
async fn post_to(app: &Router, path: &str, user: &str, key: &str) -> Answer {
    let target = format!("POST {path}");
    until("a response", async || Some(send(app, &target, user, key, SIGN_UP).await).filter(|it| it.status != 503)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_run_duplicates_at_two_instances_once_and_give_all_the_response() {
    let database = postgres::schema().await;
    let state = AppState::default();
    let apps = [instance(database.url(), &state).await, instance(database.url(), &state).await];
    let pause = state.pause.write().await;
    let duplicates = join_all(apps.iter().cycle().take(10).map(|app| post_to(app, "/users", "", "k")));
    let (answers, ()) = tokio::join!(duplicates, state.runs.reach(1).map(|()| drop(pause)));
    assert!(answers.iter().all(|answer| answer.status == 201 && answer.body == answers[0].body), "{answers:?}");

    drop(apps);
    let restarted = instance(database.url(), &state).await;
    assert_eq!(post_to(&restarted, "/users", "", "k").await.body, answers[0].body);
    assert_eq!(state.runs.total(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_keep_two_users_with_one_key_apart() {
    let database = postgres::schema().await;
    let app = instance(database.url(), &AppState::default()).await;
    for _ in 0..2 {
        assert_eq!(post_to(&app, "/articles", "anna", "k").await.text(), "article 1");
        assert_eq!(post_to(&app, "/articles", "bert", "k").await.text(), "article 2");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_production_lines_purge_expired_records() {
    let database = postgres::schema().await;
    let app = instance(database.url(), &AppState::default()).await;
    let pool = database.pool(1).await;
    post_to(&app, "/articles", "anna", "old").await;
    let a_day_later = "update idempotency_keys
        set expires_at = expires_at - interval '25 h', purge_at = purge_at - interval '25 h'";
    pool.run(a_day_later).await;
    post_to(&app, "/articles", "anna", "new").await;

    // A new instance purges at once, which saves waiting for the next purge of the first.
    let _restarted = instance(database.url(), &AppState::default()).await;
    let keys = async || pool.column("select idempotency_key from idempotency_keys", 0).await;
    until("only the expired record is purged", async || (keys().await == ["new"]).then_some(())).await;
}

/// Runs the page's `serve`. Its handlers do not respond until the standard input ends.
async fn serve_in_this_process() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("\nlistening on http://{}", listener.local_addr().unwrap());
    let state = AppState::default();
    let pause = Arc::clone(&state.pause).write_owned().await;
    let runs = state.runs.clone();
    tokio::spawn(async move {
        runs.reach(1).await;
        println!("running");
        spawn_blocking(|| io::read_to_string(io::stdin())).await.unwrap().unwrap();
        drop(pause);
    });
    printed::run_server(listener, state).await;
}

/// The page's `serve` reads the environment and handles signals, so it needs a process of its own.
#[tokio::test(flavor = "multi_thread")]
async fn at_sigterm_and_sigint_the_server_finishes_a_handler_whose_client_has_left() {
    const IS_SERVER: &str = "TOWER_IDEMPOTENCY_PRODUCTION_SERVER";
    if env::var_os(IS_SERVER).is_some() {
        return serve_in_this_process().await;
    }
    let database = postgres::schema().await;
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--nocapture", "at_sigterm_and_sigint_the_server_finishes"]).env(IS_SERVER, "1");
    command.env("DATABASE_URL", database.url()).env("IDEMPOTENCY_ENCRYPTION_KEYS", KEYS).stdin(Stdio::piped());

    for signal in [Signal::SIGTERM, Signal::SIGINT] {
        let mut server = Running::start(&mut command);
        let url = block_in_place(|| server.url());
        let request = Request::post(format!("{url}/users")).header("idempotency-key", signal.as_str());
        let request = request.header("content-type", "application/json").body(Full::from(SIGN_UP)).unwrap();
        let client = tokio::spawn(async move {
            let http = Http::new(Version::Http1);
            while http.send(request.clone()).await.unwrap().status == 503 {}
        });
        block_in_place(|| iter::from_fn(|| server.next_line()).find(|line| line == "running")).unwrap();
        client.abort();
        client.await.unwrap_err();

        kill(Pid::from_raw(server.process.id().cast_signed()), signal).unwrap();
        let address = url.strip_prefix("http://").unwrap();
        until("it stops listening", async || TcpStream::connect(address).await.err()).await;
        drop(server.process.stdin.take());
        assert_eq!(block_in_place(|| server.exit_code()), Some(0), "{signal}");

        let next = instance(database.url(), &AppState::default()).await;
        assert!(post_to(&next, "/users", "", signal.as_str()).await.is_replay(), "{signal}");
    }
}
