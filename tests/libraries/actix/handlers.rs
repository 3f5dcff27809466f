//! Replays, scopes, extractors, errors and other middleware.

use actix_web::{
    App, HttpMessage,
    dev::Service,
    error::{ErrorBadGateway, InternalError},
    http::StatusCode,
    test,
};
use futures_util::{TryFutureExt, future::join_all};
use tower_idempotency::{Outcome, Scope, SqliteTransaction, StatusOnly, TransactionError};

use crate::support::*;

#[actix_web::test]
async fn a_retry_gets_the_first_response_and_other_content_is_refused() {
    let server = guarded(&layer(), async |gate: Data<Gate>, body: String| {
        let mut response = HttpResponse::Created();
        response.append_header(("link", "a")).append_header(("link", "b")).append_header(("set-cookie", "s=1"));
        response.body(format!("{} {body}", gate.count()))
    });
    let (first, retry) = (server.post("/a", KEY, "10").await, server.post("/a", KEY, "10").await);
    assert_eq!((first.status, &*first.body, first.replayed()), (201, "1 10", None));
    assert_eq!((retry.status, retry.replayed(), retry.values("link")), (201, Some("1 10"), vec!["a", "b"]));
    assert_eq!((first.values("set-cookie"), retry.values("set-cookie")), (vec!["s=1"], vec![]));
    let stranger = format!("{KEY}authorization: other\r\n");
    for (path, headers, body) in [("/a", KEY, "11"), ("/b", KEY, "10"), ("/a?b", KEY, "10"), ("/a", &stranger, "10")] {
        assert_eq!(server.post(path, headers, body).await.status, 400);
    }
}

#[actix_web::test]
async fn of_a_marked_response_only_the_status_is_stored() {
    let server = guarded(&layer(), async || {
        let mut response = HttpResponse::Created().body("sk_live_7");
        response.extensions_mut().insert(StatusOnly);
        response
    });
    let (first, retry) = (server.post("/", KEY, "").await, server.post("/", KEY, "").await);
    assert_eq!((first.status, &*first.body, retry.status), (201, "sk_live_7", 409));
}

#[actix_web::test]
async fn concurrent_requests_on_several_workers_run_once() {
    let server = guarded(&layer().wait(PATIENCE), gated);
    let clients = join_all((0..16).map(|_| server.begin("/", KEY, ""))).await;
    server.gate.reached().await;
    server.gate.open();
    for client in clients {
        assert_eq!(client.response().await.body, "run 1");
    }
}

#[actix_web::test]
async fn the_scope_comes_from_the_extensions_of_actix() {
    struct Tenant(Rc<str>);
    let layer = layer().actix_scope(|request| request.extensions().get::<Tenant>().map(|it| Scope::new(&*it.0)));
    let server = serve(move |app| {
        app.service(web::resource("/").to(gated).wrap(layer.clone()).wrap_fn(|request, inner| {
            if let Some(name) = request.headers().get("x-name") {
                request.extensions_mut().insert(Tenant(name.to_str().unwrap().into()));
            }
            inner.call(request)
        }));
    });
    server.gate.open();
    for (name, body) in [("a", "run 1"), ("b", "run 2"), ("a", "run 1")] {
        assert_eq!(server.post("/", &format!("{KEY}x-name: {name}\r\n"), "").await.body, body);
    }
    assert_eq!(server.pay().await.status, 401);
}

#[actix_web::test]
async fn a_missing_layer_or_transaction_is_loud_and_not_stored() {
    let server = serve(|app| {
        app.route("/", web::to(async |_: Attempt| "ran"));
    });
    assert_eq!((server.pay().await.status, server.post("/", "", "").await.status), (500, 400));
    let server = guarded(&layer(), async |_: SqliteTransaction| "ran");
    for response in [server.pay().await, server.pay().await] {
        assert_eq!((response.status, response.replayed()), (500, None));
    }
}

#[actix_web::test]
async fn a_finished_step_survives_a_panic_and_an_interruption() {
    let layer = layer().on_abandoned(OnAbandoned::Rerun);
    let server = guarded(&layer, async |attempt: Attempt, gate: Data<Gate>| -> actix_web::Result<String> {
        let charge = attempt.step("charge", async |_| io::Result::Ok(gate.count())).await?;
        assert!(attempt.is_rerun(), "the first attempt panics");
        let mut unknown = HttpResponse::BadGateway().finish();
        unknown.extensions_mut().insert(Outcome::Interrupted);
        let shipped = if attempt.number() == 2 { Err(InternalError::from_response("down", unknown)) } else { Ok(()) };
        attempt.step("ship", async |_| shipped).await?;
        Ok(format!("charge {charge}, attempt {}", attempt.number()))
    });
    assert_eq!((server.pay().await.status, server.pay().await.status), (0, 502));
    assert_eq!(server.pay().await.body, "charge 1, attempt 3");
}

#[actix_web::test]
async fn a_run_that_takes_too_long_gets_503() {
    let response = guarded(&layer().run_timeout(Duration::from_millis(20)), gated).pay().await;
    assert!(response.status == 503 && response.body.contains("timed-out"), "{response:?}");
}

#[actix_web::test]
async fn outer_middleware_sees_the_error_of_a_handler_through_nested_layers() {
    let layer = layer();
    let server = serve(move |app| {
        let failing = web::resource("/").to(async || Err::<String, _>(ErrorBadGateway("down")));
        app.service(failing.wrap(layer.clone()).wrap(layer.clone()).wrap_fn(|request, inner| {
            inner.call(request).map_ok(|mut response| {
                if response.response().error().is_some() {
                    *response.response_mut().status_mut() = StatusCode::IM_A_TEAPOT;
                }
                response
            })
        }));
    });
    assert_eq!(server.pay().await.status, 418);
    assert_eq!(server.pay().await.replayed(), Some("down"));
}

#[actix_web::test]
async fn a_transaction_commits_with_a_success_only_with_and_without_a_key() {
    let (folder, pool, store) = database("transaction").await;
    let layer = IdempotencyLayer::transactional(store).store_timeout(PATIENCE).guard_keyless();
    let server = guarded(&layer, async |transaction: SqliteTransaction, name: String| {
        let mut tx = transaction.start().await?;
        sqlx::query("insert into charges values ($1)").bind(&name).execute(&mut *tx).await?;
        let mut response = if name == "declined" { HttpResponse::PaymentRequired() } else { HttpResponse::Ok() };
        // The body holds the transaction until it ends.
        Ok::<_, TransactionError>(response.streaming(stream::once(async move {
            tx.commit().await.unwrap();
            io::Result::Ok(Bytes::from(name))
        })))
    });
    for (headers, name, status) in [(KEY, "keyed", 200), ("", "keyless", 200), ("", "declined", 402)].repeat(2) {
        assert_eq!(server.post("/", headers, name).await.status, status);
    }
    let names: Vec<String> = sqlx::query_scalar("select name from charges").fetch_all(&pool).await.unwrap();
    assert_eq!(names, ["keyed", "keyless", "keyless"]);
    std::fs::remove_dir_all(folder).unwrap();
}

#[actix_web::test]
async fn a_receipt_commits_with_and_without_a_key() {
    let (folder, pool, store) = database("receipt").await;
    store.migrate_receipts().await.unwrap();
    let layer = IdempotencyLayer::new(store).on_abandoned(OnAbandoned::Rerun).store_timeout(PATIENCE).guard_keyless();
    let server = guarded(&layer, move |attempt: Attempt| {
        let pool = pool.clone();
        async move {
            let charge = attempt.commit_once("charge", async move |receipt| {
                let mut tx = pool.begin().await?;
                let id = sqlx::query("insert into charges default values").execute(&mut *tx).await?.last_insert_rowid();
                let statement = receipt.statement(&id);
                sqlx::query(sqlx::AssertSqlSafe(statement.sql)).bind(statement.parameter).execute(&mut *tx).await?;
                tx.commit().await?;
                Ok::<_, TransactionError>(id)
            });
            charge.await.map(web::Json)
        }
    });
    for (headers, id) in [(KEY, "1"), ("", "2"), (KEY, "1"), ("", "3")] {
        assert_eq!(server.post("/", headers, "").await.body, id);
    }
    std::fs::remove_dir_all(folder).unwrap();
}

#[actix_web::test]
async fn a_key_that_is_reused_with_another_method_is_rejected() {
    let app = test::init_service(App::new().default_service(web::to(HttpResponse::Created)).wrap(layer())).await;
    for (request, status) in [(test::TestRequest::post(), 201), (test::TestRequest::patch(), 400)] {
        let request = request.insert_header(("idempotency-key", "k")).to_request();
        assert_eq!(test::call_service(&app, request).await.status(), status);
    }
}
