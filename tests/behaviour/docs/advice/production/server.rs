//! Several instances of the service on PostgreSQL.

use support::{calls::until, postgres, prelude::*, sql::SqlPool};
use tower_idempotency::PostgresStore;

use super::{SIGN_UP, layer, router, send, service::AppState};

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

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_refuses_writes_replays_nothing_until_it_accepts_them_again() {
    let database = postgres::Server::shared().database().await;
    let state = AppState::default();
    let app = instance(database.url(), &state).await;
    post_to(&app, "/articles", "anna", "k").await;
    assert!(post_to(&app, "/articles", "anna", "k").await.is_replay());

    let admin = database.pool(1).await;
    admin.run(&format!("alter database {} set default_transaction_read_only = on", database.name)).await;
    let app = router(layer(PostgresStore::new(database.pool(2).await)), &state);
    assert_eq!(send(&app, "POST /articles", "anna", "k", SIGN_UP).await.problem(), "store-unavailable");

    admin.run(&format!("alter database {} reset default_transaction_read_only", database.name)).await;
    assert!(post_to(&app, "/articles", "anna", "k").await.is_replay());
    assert_eq!(state.runs.total(), 1);
}
