//! A typical application with a `recommended` layer: token refreshes, several customers and duplicates.

use std::collections::HashMap;

use actix_web::{
    App, HttpServer,
    dev::ServiceRequest,
    error::{ErrorInternalServerError, ErrorRequestTimeout, ErrorUnauthorized, InternalError},
    middleware::{Next, from_fn},
};
use futures_util::{FutureExt, future::join};
use tower_idempotency::{IdempotencyKey, Scope, SqliteTransaction, TransactionError, store::RecordId};

use crate::support::*;

const ORDER: &str = r#"{"amount":5,"item":7}"#;

async fn order(server: &Server, token: &str, body: &str) -> Response {
    server.post("/", &format!("{KEY}authorization: {token}\r\ncontent-type: application/json\r\n"), body).await
}

fn shop() -> Server {
    guarded(&recommended(MemoryStore::new()), async |_: User, _: web::Json<HashMap<String, u64>>, gate| {
        gated(gate).await
    })
}

/// Sends two orders with one key. Returns the status of the first, and the body of the second with whether it is a replay.
async fn two_orders(first: (&str, &str), second: (&str, &str)) -> (u16, String, bool) {
    let server = shop();
    server.gate.open();
    let (first, second) = (order(&server, first.0, first.1).await, order(&server, second.0, second.1).await);
    (first.status, second.body.clone(), second.replayed().is_some())
}

#[actix_web::test]
async fn after_a_401_the_retry_with_a_new_token_runs() {
    assert_eq!(two_orders(("anna.expired", ORDER), ("anna.2", ORDER)).await, (401, "run 1".into(), false));
}

#[actix_web::test]
async fn a_retry_with_a_new_token_is_a_replay() {
    assert_eq!(two_orders(("anna.1", ORDER), ("anna.2", ORDER)).await, (200, "run 1".into(), true));
}

#[actix_web::test]
async fn two_customers_may_use_one_key() {
    assert_eq!(two_orders(("anna.1", ORDER), ("bert.1", ORDER)).await, (200, "run 2".into(), false));
}

#[actix_web::test]
async fn a_corrected_request_runs() {
    assert_eq!(two_orders(("anna.1", r#"{"amount":"5"}"#), ("anna.1", ORDER)).await, (400, "run 1".into(), false));
}

#[actix_web::test]
async fn reordered_json_is_a_replay_and_another_amount_is_refused() {
    let reordered = r#"{"item":7,"amount":5}"#;
    assert_eq!(two_orders(("anna.1", ORDER), ("anna.1", reordered)).await, (200, "run 1".into(), true));
    assert!(two_orders(("anna.1", ORDER), ("anna.1", r#"{"amount":9}"#)).await.1.contains("key-reused"));
}

#[actix_web::test]
async fn a_revoked_token_gets_no_replay() {
    let server = shop();
    server.gate.open();
    assert_eq!(order(&server, "anna.stolen", ORDER).await.status, 200);
    revoke("anna.stolen");
    let response = order(&server, "anna.stolen", ORDER).await;
    assert_eq!((response.status, &*response.body), (401, "log in again"));
}

#[actix_web::test]
async fn both_halves_of_a_double_click_succeed() {
    let (layer, first) = (recommended(MemoryStore::new()).max_waiters(1), format!("{KEY}{ANNA}"));
    let server = guarded(&layer, gated);
    let first = server.begin("/", &first, "").await;
    server.gate.reached().await;
    // Only one may wait, so the refusal of one shows that the other is waiting.
    let click = async || {
        let response = server.post("/", &format!("{KEY}{ANNA}"), "").await;
        server.gate.open();
        (response.status, response.replayed() == Some("run 1"))
    };
    let mut clicks: [_; 2] = join(click(), click()).await.into();
    clicks.sort_unstable();
    assert_eq!((clicks, &*first.response().await.body), ([(200, true), (409, false)], "run 1"));
}

/// Serves a handler inside of middleware that turns a panic into an `Err`. So it does with a timeout, which happens
/// when the gate is opened.
fn impatient<H, Arguments>(layer: &IdempotencyLayer<impl Store>, timeout: fn() -> Error, handler: H) -> Server
where
    H: actix_web::Handler<Arguments, Output: actix_web::Responder> + Send,
    Arguments: actix_web::FromRequest + 'static,
{
    let layer = layer.clone();
    serve(move |app| {
        let inner = from_fn(move |request: ServiceRequest, next: Next<_>| async move {
            let gate = request.app_data::<Data<Gate>>().unwrap().clone();
            let may_time_out = !gate.is_open();
            tokio::select! {
                result = std::panic::AssertUnwindSafe(next.call(request)).catch_unwind() => {
                    result.map_err(|_| ErrorInternalServerError("panicked"))?
                }
                () = gate.opened(), if may_time_out => Err(timeout()),
            }
        });
        app.service(web::resource("/").to(handler.clone()).wrap(inner).wrap(layer.clone()));
    })
}

fn too_slow() -> Error {
    ErrorRequestTimeout("too slow")
}

/// Makes the middleware of [`impatient`] time out.
async fn hang(gate: &Gate) {
    gate.open();
    std::future::pending().await
}

#[actix_web::test]
async fn after_a_charge_and_an_error_a_timeout_or_a_panic_the_retry_ships() {
    for (trouble, status) in [("error", 500), ("slow", 408), ("panic", 500)] {
        let handler = async |attempt: Attempt, gate: Data<Gate>, trouble: String| {
            let charge = attempt.step("charge", async |_| io::Result::Ok(gate.count())).await?;
            match (&*trouble, attempt.number()) {
                ("error", 1) => return Err(ErrorInternalServerError("catch-all")),
                ("slow", 1) => hang(&gate).await,
                ("panic", 1) => std::panic::resume_unwind(Box::new(())),
                _ => {}
            }
            Ok(format!("shipped charge {charge}"))
        };
        let server = impatient(&recommended(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun), too_slow, handler);
        assert_eq!(order(&server, "anna.1", trouble).await.status, status);
        assert_eq!(order(&server, "anna.1", trouble).await.body, "shipped charge 1");
    }
}

/// Charges without a step, and hangs in the first attempt.
async fn plain_charge(attempt: Attempt, gate: Data<Gate>) -> String {
    if gate.count() == 1 {
        hang(&gate).await;
    }
    format!("attempt {}", attempt.number())
}

#[actix_web::test]
async fn a_timeout_of_inner_middleware_is_stored_if_the_handler_may_have_charged_without_a_step() {
    for layer in [layer(), recommended(MemoryStore::new())] {
        let server = impatient(&layer, too_slow, plain_charge);
        let (first, retry) = (order(&server, "anna.1", "").await, order(&server, "anna.1", "").await);
        assert_eq!((first.status, &*first.body, first.replayed()), (408, "too slow", None));
        assert_eq!((retry.status, retry.replayed()), (408, Some("too slow")));
    }
}

fn unavailable() -> Error {
    actix_web::error::ErrorServiceUnavailable("too slow")
}

#[actix_web::test]
async fn an_err_of_inner_middleware_with_503_blocks_the_retry() {
    for layer in [layer(), recommended(MemoryStore::new())] {
        let server = impatient(&layer, unavailable, plain_charge);
        assert_eq!(order(&server, "anna.1", "").await.body, "too slow");
        order(&server, "anna.1", "").await.assert_in_doubt();
    }
}

#[actix_web::test]
async fn with_reruns_the_retry_of_an_err_with_503_is_attempt_2() {
    let server = impatient(&layer().on_abandoned(OnAbandoned::Rerun), unavailable, plain_charge);
    assert_eq!(order(&server, "anna.1", "").await.body, "too slow");
    assert_eq!(order(&server, "anna.1", "").await.body, "attempt 2");
}

#[actix_web::test]
async fn a_401_of_inner_middleware_frees_the_key() {
    let layer = recommended(MemoryStore::new());
    let server = serve(move |app| {
        let check = from_fn(async |request: ServiceRequest, next: Next<_>| match request.headers().get("x-code") {
            Some(_) => next.call(request).await,
            None => Err(ErrorUnauthorized("confirm with a code")),
        });
        let handler = async |attempt: Attempt| format!("attempt {}", attempt.number());
        app.service(web::resource("/").to(handler).wrap(check).wrap(layer.clone()));
    });
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}"), "first").await.status, 401);
    assert_eq!(server.post("/", &format!("{KEY}{ANNA}x-code: 1\r\n"), "second").await.body, "attempt 1");
}

#[actix_web::test]
async fn an_error_rolls_the_transaction_back_even_as_a_redirect_and_the_retry_commits() {
    let redirect = || InternalError::from_response("log in", HttpResponse::Found().finish()).into();
    for (timeout, status) in [(too_slow as fn() -> _, 408), (redirect, 302)] {
        let (folder, pool, store) = database(&format!("recommended-{status}")).await;
        let layer = IdempotencyLayer::transactional(store).store_timeout(PATIENCE).recommended();
        let layer = layer.actix_scope_from(|user: User| user.0);
        let handler = async |transaction: SqliteTransaction, attempt: Attempt, gate: Data<Gate>| {
            let insert = sqlx::query("insert into charges values ($1)").bind(attempt.number().to_string());
            let mut tx = transaction.start().await?;
            insert.execute(&mut *tx).await?;
            tx.commit().await?;
            match attempt.number() {
                1 => hang(&gate).await,
                2 => return Ok(HttpResponse::InternalServerError().finish()),
                _ => {}
            }
            Ok::<_, TransactionError>(HttpResponse::Created().finish())
        };
        let server = impatient(&layer, timeout, handler);
        for (token, status) in [("anna.1", status), ("anna.expired", 401), ("anna.2", 500), ("a", 401), ("anna.3", 201)]
        {
            assert_eq!(order(&server, token, "").await.status, status);
        }
        assert_eq!(order(&server, "anna.4", "").await.replayed(), Some(""));
        let names: Vec<String> = sqlx::query_scalar("select name from charges").fetch_all(&pool).await.unwrap();
        assert_eq!(names, ["3"]);
        std::fs::remove_dir_all(folder).unwrap();
    }
}

#[actix_web::test]
async fn an_expired_response_leaves_the_database_also_after_the_worker_of_the_purge_has_ended() {
    let (folder, pool, store) = database("purge").await;
    let short = IdempotencyLayer::new(store.clone()).store_timeout(PATIENCE).retention(Duration::from_secs(1));
    let short = guarded(&short.without_purge(), async || "expires");
    // Outside of a runtime, so only a worker can start the purge.
    let layer = std::thread::scope(|threads| threads.spawn(|| recommended(store.clone())).join().unwrap());
    let id = RecordId::new(Scope::new(""), IdempotencyKey::new("k").unwrap());
    let count = "select count(*) from idempotency_keys where scope = ''";
    let expired = async || sqlx::query_scalar::<_, i64>(count).fetch_one(&pool).await.unwrap();
    for _ in 0..2 {
        assert_eq!(short.pay().await.body, "expires");
        eventually(async || store.lookup(&id).await.unwrap().is_none()).await;
        assert_eq!(expired().await, 1);
        let server = guarded(&layer, async || "stays");
        eventually(async || {
            assert_eq!(order(&server, "anna.1", "").await.body, "stays");
            expired().await == 0
        })
        .await;
        server.handle.stop(true).await;
    }
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn without_a_scope_the_server_does_not_start() {
    let start = async || {
        let layer = layer().recommended();
        let server = HttpServer::new(move || App::new().wrap(layer.clone())).workers(2).disable_signals();
        let server = std::panic::AssertUnwindSafe(server.bind("127.0.0.1:0").unwrap().run()).catch_unwind();
        let ended = tokio::time::timeout(PATIENCE, server).await.expect("the server ends");
        assert!(!matches!(ended, Ok(Ok(()))));
    };
    actix_web::rt::System::new().block_on(start());
    tokio::runtime::Runtime::new().unwrap().block_on(start());
}

#[actix_web::test]
#[should_panic = "needs a scope"]
async fn without_a_scope_the_panic_says_why() {
    actix_web::test::init_service(App::new().wrap(layer().recommended())).await;
}

#[actix_web::test]
async fn the_background_tasks_begin_when_the_layer_is_applied() {
    use std::{sync::Arc, time::Duration};

    use tower_idempotency::{
        Fingerprint, Store,
        store::{Claim, Lease, Token},
    };

    let store = Arc::new(MemoryStore::new());
    let id = RecordId::new(Scope::new("anna"), IdempotencyKey::new("old").unwrap());
    let lease = Lease { term: Duration::from_millis(1), unsettled: Duration::ZERO };
    let _ = store.claim(&id, &Claim::new(Token::random(), Fingerprint::from_bytes([0; 32]), lease)).await.unwrap();
    eventually(async || store.lookup(&id).await.unwrap().is_none()).await;
    assert_eq!(store.len(), 1);
    let _app = actix_web::test::init_service(App::new().wrap(recommended(Arc::clone(&store)))).await;
    eventually(async || store.is_empty()).await;
}
