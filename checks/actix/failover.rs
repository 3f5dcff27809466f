//! The lease and the wait of `docs/actix.md`, under a database failover and a crash.

use std::{fs, time::Duration};

use actix_web::{App, HttpMessage, test, web, web::ReqData};
use tower_idempotency::{IdempotencyLayer, RunToEndLayer};

use crate::two_instances::{Work, printed, survives_failover_and_crash};

#[actix_web::test]
async fn the_server_of_the_actix_page_survives_a_failover() {
    tokio::time::pause();
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/actix.md")).unwrap();
    let start = async |link, work: Work| {
        let layer = IdempotencyLayer::new(link)
            .recommended()
            .lease(printed(&page, "lease"))
            .wait(printed(&page, "wait"))
            .actix_scope_from(|user: ReqData<u64>| *user);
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
    };
    let retries = survives_failover_and_crash(start).await;
    assert!(retries.rejections.iter().all(|status| *status == 409), "{retries:?}");
    assert!(retries.slowest < Duration::from_secs(30), "{retries:?}");
}
