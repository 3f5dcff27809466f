//! Middleware outside of the layer.

use std::sync::Arc;

use actix_web::{
    body::BoxBody,
    dev::{Service, ServiceRequest, ServiceResponse},
    error::{ErrorInternalServerError, ErrorPaymentRequired},
    http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, ORIGIN},
    middleware::{Condition, ErrorHandlerResponse, ErrorHandlers, Next, from_fn},
};
use futures_util::TryFutureExt;
use tokio::sync::{Mutex, mpsc};
use tower_idempotency::RunToEndLayer;

use crate::support::*;

const SECRET: &str = "duplicate key (email)=(a@example.com)";

tokio::task_local! {
    static ACCOUNT: &str;
}

#[actix_web::test]
async fn run_to_end_keeps_the_lock_the_task_local_and_the_rest_of_outer_middleware_after_a_disconnect() {
    for runs_to_end in [false, true] {
        let (layer, lock, (save, mut saved)) = (layer().wait(PATIENCE), Arc::new(Mutex::new(())), mpsc::channel(2));
        let account = lock.clone();
        let server = serve(move |app| {
            let (account, save) = (account.clone(), save.clone());
            let outer = from_fn(move |request: ServiceRequest, next: Next<_>| {
                let (account, save) = (account.clone(), save.clone());
                async move {
                    let _held = account.lock().await;
                    let response = ACCOUNT.scope("anna", next.call(request)).await?;
                    tokio::task::yield_now().await;
                    save.send(response.headers().contains_key("idempotent-replayed")).await.unwrap();
                    Ok::<_, Error>(response)
                }
            });
            let payout = async |gate: Data<Gate>| {
                gate.pass().await;
                ACCOUNT.try_with(|account| *account).unwrap_or("nobody")
            };
            let payouts = web::resource("/").to(payout).wrap(layer.clone()).wrap(outer);
            app.service(payouts.wrap(Condition::new(runs_to_end, RunToEndLayer)));
        });
        let client = server.begin("/", KEY, "").await;
        server.gate.reached().await;
        client.disconnect().await;
        if runs_to_end {
            assert!(lock.try_lock().is_err());
        } else {
            eventually(async || lock.try_lock().is_ok()).await;
        }
        server.gate.open();
        assert_eq!(server.pay().await.replayed(), Some(if runs_to_end { "anna" } else { "nobody" }));
        assert_eq!(saved.recv().await, Some(!runs_to_end), "whether the first save is that of the replay");
    }
}

#[actix_web::test]
async fn run_to_end_drops_a_request_that_is_not_guarded() {
    let (layer, lock) = (layer(), Arc::new(Mutex::new(())));
    let held = Data::from(lock.clone());
    let server = serve(move |app| {
        let handler = async |lock: Data<Mutex<()>>, gate: Data<Gate>| {
            let _held = lock.lock().await;
            gated(gate).await
        };
        app.service(web::resource("/").app_data(held.clone()).to(handler).wrap(layer.clone()).wrap(RunToEndLayer));
    });
    let client = server.begin("/", "", "").await;
    server.gate.reached().await;
    client.disconnect().await;
    eventually(async || lock.try_lock().is_ok()).await;
}

/// Returns middleware that replaces the text of the errors that `is_secret` selects.
fn hiding<B: 'static>(is_secret: fn(&Error) -> bool) -> ErrorHandlers<B> {
    ErrorHandlers::new().default_handler(move |response: ServiceResponse<B>| {
        Ok(ErrorHandlerResponse::Response(match response.response().error().is_some_and(is_secret) {
            true => response.map_body(|_, _| BoxBody::new("hidden")).map_into_right_body(),
            false => response.map_into_left_body(),
        }))
    })
}

/// Asserts that the first response and its replay have this body, and no header that is only for the store.
async fn assert_twice(server: &Server, path: &str, body: &str) {
    let headers = format!("idempotency-key: {path}\r\n{ANNA}");
    let (first, retry) = (server.post(path, &headers, "").await, server.post(path, &headers, "").await);
    assert_eq!((&*first.body, &*retry.body, retry.status), (body, body, first.status));
    assert!(first.values("idempotent-error").is_empty() && retry.values("idempotent-error").is_empty());
}

#[actix_web::test]
async fn outer_middleware_hides_the_text_of_an_error_in_the_replay_too() {
    let (inner, outer) = (layer(), layer());
    let server = serve(move |app| {
        let fail = async |gate: Data<Gate>| {
            assert_eq!(gate.count(), 1);
            Err::<String, _>(ErrorInternalServerError(SECRET))
        };
        let routes = web::scope("")
            .route("/failed", web::to(fail))
            .route("/declined", web::to(async || Err::<String, _>(ErrorPaymentRequired("declined"))))
            .route("/built", web::to(async || HttpResponse::InternalServerError().body("built by the handler")));
        app.service(
            routes.wrap(inner.clone()).wrap(outer.clone()).wrap(hiding(|error| error.to_string() != "declined")),
        );
    });
    assert_twice(&server, "/failed", "hidden").await;
    assert_twice(&server, "/declined", "declined").await;
    assert_twice(&server, "/built", "built by the handler").await;
}

#[actix_web::test]
async fn an_err_of_inner_middleware_is_replayed_as_an_err() {
    let layer = recommended(MemoryStore::new());
    let server = serve(move |app| {
        let failing = from_fn(async |request: ServiceRequest, _: Next<_>| {
            assert_eq!(request.app_data::<Data<Gate>>().unwrap().count(), 1);
            Err::<ServiceResponse, _>(ErrorInternalServerError(SECRET))
        });
        let guarded = web::resource("/").to(gated).wrap(failing).wrap(layer.clone());
        app.service(
            guarded.wrap_fn(|request, inner| inner.call(request).map_err(|_| ErrorInternalServerError("hidden"))),
        );
    });
    assert_twice(&server, "/", "hidden").await;
}

#[actix_web::test]
async fn middleware_that_selects_errors_by_type_hides_them_from_the_store_if_it_is_inside() {
    let layer = layer();
    let server = serve(move |app| {
        let fail = web::resource("/").to(async || Err::<String, _>(io::Error::other(SECRET)));
        app.service(fail.wrap(hiding(|error| error.as_error::<io::Error>().is_some())).wrap(layer.clone()));
    });
    assert_twice(&server, "/", "hidden").await;
}

#[actix_web::test]
async fn refusals_pass_through_outer_middleware_also_after_the_time_limit_of_a_run() {
    let layer = layer().require_key().run_timeout(Duration::from_millis(20));
    let server = serve(move |app| {
        // As CORS middleware does, it reads the request after the response.
        let cors = from_fn(async |request: ServiceRequest, next: Next<_>| {
            let mut response = next.call(request).await?;
            assert_eq!((response.request().path(), response.request().method().as_str()), ("/pay", "POST"));
            let origin = response.request().headers().get(ORIGIN).unwrap().clone();
            response.headers_mut().insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            Ok::<_, Error>(response)
        });
        app.service(web::scope("").route("/pay", web::to(gated)).wrap(layer.clone()).wrap(cors));
    });
    for (key, body, kind) in [("", "", "key-missing"), (KEY, "", "timed-out"), (KEY, "other", "key-reused")] {
        let refusal = server.post("/pay", &format!("{key}origin: shop\r\n"), body).await;
        assert!(
            refusal.body.contains(kind) && refusal.values("access-control-allow-origin") == ["shop"],
            "{refusal:?}"
        );
    }
}
