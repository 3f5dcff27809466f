//! What the store holds, and what retries get, on the routes with passwords and tokens.

use support::{log::Log, prelude::*, sqlite::Folder};
use tower_idempotency::{EncryptionKeys, IdempotencyKey, StatusOnly, store::RecordId};

use super::{
    PASSWORD, SIGN_UP, holds, in_memory, layer,
    printed::layer_with_keys,
    router, send,
    service::{AppState, TOKEN},
};

/// Sends a request to each route with a secret, and returns the database. Without a key, nothing protects the secrets.
async fn used_database(key: Option<u8>) -> Folder {
    let database = Folder::new();
    let store = database.store().await;
    let state = AppState::default();
    let app = match key.map(|key| EncryptionKeys::new(1, [key; 32])) {
        Some(keys) => router(layer_with_keys(store, keys).store_timeout(PATIENCE), &state),
        None => router(IdempotencyLayer::new(store).recommended().store_timeout(PATIENCE), &state),
    };
    for target in ["POST /users", "POST /api-keys", "PUT /user/password"] {
        let answer = send(&app, target, "anna-again", &target.replace(' ', ""), SIGN_UP).await;
        assert!(answer.text().starts_with(TOKEN), "{answer:?}");
    }
    let taken = send(&app, "POST /users", "", "taken", &SIGN_UP.replace("anna", "taken")).await;
    assert!(taken.text().contains(PASSWORD));
    assert_eq!(send(&app, "POST /login", "", "POST/login", SIGN_UP).await.status, 201);
    database
}

#[tokio::test]
async fn the_database_holds_no_token_and_no_password_and_nothing_is_logged() {
    let unprotected = used_database(None).await;
    assert!(holds(&unprotected, TOKEN) && holds(&unprotected, PASSWORD));

    let (log, _guard) = Log::start();
    let database = used_database(Some(1)).await;
    assert!(holds(&database, "POST/api-keys") && holds(&database, "user/7"), "keys and scopes are readable");
    for absent in [TOKEN, PASSWORD, "anna-again", "POST/login"] {
        assert!(!holds(&database, absent), "{absent}");
    }
    assert_eq!(log.lines(&["WARN"]), [""; 0]);
}

#[tokio::test]
async fn the_right_password_reproduces_a_stored_fingerprint_only_with_the_key_of_the_server() {
    let fingerprints = async |key| -> Vec<Vec<u8>> {
        let database = used_database(key).await;
        let select = "select request_hash from idempotency_keys order by id";
        sqlx::query_scalar(select).fetch_all(&database.pool().await).await.unwrap()
    };
    let stored = fingerprints(Some(1)).await;
    assert_eq!(stored.len(), 4);
    assert_eq!(fingerprints(Some(1)).await, stored);
    for key in [Some(2), None] {
        assert!(fingerprints(key).await.iter().all(|guess| !stored.contains(guess)));
    }
}

#[tokio::test]
async fn a_status_only_response_is_not_stored_even_in_encrypted_form_and_its_retry_runs_nothing() {
    let store = Arc::new(MemoryStore::new());
    let runs = Runs::default();
    let secret = TOKEN.repeat(100);
    let handler = {
        let runs = runs.clone();
        let secret = secret.clone();
        async move || {
            runs.count();
            (StatusCode::CREATED, StatusOnly, secret)
        }
    };
    let app = Router::new().route("/", post(handler));
    let app = app.route_layer(layer(Arc::clone(&store)).scope(|_| Some("anna".into())));
    assert_eq!(send(&app, "POST /", "", "k", "{}").await.text(), secret);
    assert_done_but_not_replayable(&send(&app, "POST /", "", "k", "{}").await);
    assert_eq!(runs.total(), 1);

    let record = store.lookup(&RecordId::new("anna".into(), IdempotencyKey::new("k").unwrap())).await.unwrap().unwrap();
    let State::Completed(stored) = record.state else { panic!("{record:?}") };
    assert!(stored.as_encoded().len() < secret.len() / 10);
}

#[tokio::test]
async fn a_password_change_that_revokes_its_token_is_replayed_with_a_new_token() {
    let (app, _, state) = in_memory();
    assert_eq!(send(&app, "PUT /user/password", "anna", "k", SIGN_UP).await.status, 201);
    assert_eq!(send(&app, "PUT /user/password", "anna", "k", SIGN_UP).await.status, 401);
    assert!(send(&app, "PUT /user/password", "anna-again", "k", SIGN_UP).await.is_replay());
    assert_eq!(state.runs.total(), 1);
}

#[tokio::test]
async fn another_anonymous_client_with_the_same_key_gets_neither_the_token_nor_a_false_success() {
    let (app, _, state) = in_memory();
    send(&app, "POST /users", "", "k", SIGN_UP).await;
    for other in [SIGN_UP.replace("anna", "bert"), SIGN_UP.replace(PASSWORD, "another")] {
        assert_eq!(send(&app, "POST /users", "", "k", &other).await.problem(), "key-reused");
    }
    assert_eq!(state.runs.total(), 1);
}

#[tokio::test]
async fn the_fingerprint_covers_the_query_and_the_prefix_of_a_nested_router_but_not_the_order_of_members() {
    let (app, ..) = in_memory();
    let app = Router::new().nest("/a", app.clone()).nest("/b", app);
    assert_eq!(send(&app, "POST /a/users", "", "k", SIGN_UP).await.status, 201);
    for other in ["POST /b/users", "POST /a/users?plan=pro"] {
        assert_eq!(send(&app, other, "", "k", SIGN_UP).await.problem(), "key-reused");
    }
    let reordered = r#"{"password":"correct-horse", "email":"anna@example.com"}"#;
    assert!(send(&app, "POST /a/users", "", "k", reordered).await.is_replay());
}

/// `docs/forms.md` advises this.
#[tokio::test]
async fn a_form_with_a_password_is_replayed_with_its_cookie_and_without_a_warning() {
    let (log, _guard) = Log::start();
    let database = Folder::new();
    let layer = layer(database.store().await).form("key").scope_cookie("visitor").store_timeout(PATIENCE);
    let app = Router::new().route("/users", post(async || [("set-cookie", format!("id={TOKEN}"))])).route_layer(layer);
    for is_replay in [false, true] {
        let request = Request::post("/users").header("cookie", "visitor=1");
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let response = app.clone().oneshot(request.body("key=k&password=x".to_owned()).unwrap()).await.unwrap();
        assert_eq!(response.headers()["set-cookie"], format!("id={TOKEN}"));
        assert_eq!(response.headers().contains_key("idempotent-replayed"), is_replay);
    }
    assert!(!holds(&database, TOKEN));
    assert_eq!(log.lines(&["WARN"]), [""; 0]);
}
