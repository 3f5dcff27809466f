//! The layer of `docs/actix.md` under a database failover and a crash, and the end of a lease after an outage.

use std::{sync::Arc, time::Duration};

use actix_web::{App, HttpMessage, error::ErrorBadGateway, test, web, web::ReqData};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, RunToEndLayer,
    testing::{Fault, Faulty, Operation},
};

use crate::{
    support::{ANNA, KEY, PATIENCE, eventually, guarded, recommended},
    two_instances::{Link, Work, replays_after_any_failover, survives_failover_and_crash},
};

/// Starts an instance with the options of the page, and returns a function that sends it the request.
async fn start(layer: IdempotencyLayer<Link>, work: Work) -> impl AsyncFn() -> u16 {
    let layer = layer.recommended().actix_scope_from(|user: ReqData<u64>| *user);
    let add = web::post().to(move || {
        let work = work.clone();
        async move {
            work.run().await;
            "added"
        }
    });
    let app = test::init_service(App::new().route("/", add).wrap(layer).wrap(RunToEndLayer)).await;
    async move || {
        let request = test::TestRequest::post().insert_header(("idempotency-key", "k")).to_request();
        request.extensions_mut().insert(7_u64);
        test::call_service(&app, request).await.status().as_u16()
    }
}

#[actix_web::test]
async fn the_server_of_the_actix_page_survives_a_failover() {
    tokio::time::pause();
    replays_after_any_failover(async |link, work| start(IdempotencyLayer::new(link), work).await).await;
}

#[actix_web::test]
async fn with_reruns_that_server_survives_a_failover_and_a_crash() {
    tokio::time::pause();
    let rerunning = |link| IdempotencyLayer::new(link).on_abandoned(OnAbandoned::Rerun);
    let retries = survives_failover_and_crash(async |link, work| start(rerunning(link), work).await).await;
    assert!(retries.rejections.iter().all(|status| *status == 409), "{retries:?}");
    assert!(retries.slowest < Duration::from_secs(30), "{retries:?}");
}

#[actix_web::test]
async fn a_handler_that_fails_in_an_outage_can_be_retried_without_waiting_for_its_lease() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = recommended(Arc::clone(&store)).resumable().lease(20 * PATIENCE).max_waiters(0);
    let shaky = Arc::clone(&store);
    let server = guarded(&layer, move |attempt: Attempt| {
        let shaky = Arc::clone(&shaky);
        async move {
            let charge = async |_| {
                if attempt.is_rerun() {
                    return Ok(attempt.number().to_string());
                }
                shaky.fail_all(Operation::Renew, Fault::BeforeEffect);
                Err("the database is down")
            };
            attempt.step("charge", charge).await.map_err(|_| ErrorBadGateway("retry"))
        }
    });
    let headers = format!("{KEY}{ANNA}");
    let pay = async || server.post("/", &headers, "").await;
    assert_eq!([pay().await.status, pay().await.status], [502, 409]);
    assert_eq!(layer.drain(PATIENCE).await, 0, "a drain does not wait for the store");
    store.heal();
    eventually(async || pay().await.status == 200).await;
    assert_eq!(pay().await.replayed(), Some("2"));
}
