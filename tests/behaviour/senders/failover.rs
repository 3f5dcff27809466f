//! The recipes for jobs, and those that take the production page's layer, under a database failover and a crash.

use axum::routing::post;
use support::{
    read,
    two_instances::{Link, Retries, Work, printed, survives_failover_and_crash},
};
use tower_idempotency::{EncryptedStore, EncryptionKeys, Once, OnceError};

use super::{lambda::for_lambda, recipes::status::with_status, *};

async fn with_production_layer(recipe: impl Fn(Router, IdempotencyLayer<EncryptedStore<Link>>) -> Router) -> Retries {
    let page = read("docs/production.md");
    let start = async |link, work: Work| {
        let layer = IdempotencyLayer::new(EncryptedStore::new(link, EncryptionKeys::new(1, [7; 32])))
            .recommended()
            .keyed_fingerprint()
            .lease(printed(&page, "lease"))
            .wait(printed(&page, "wait"))
            .scope(caller);
        let app = recipe(Router::new().route("/", post(move || work.run())), layer);
        async move || {
            let request = Request::post("/").header(KEY.0, KEY.1).extension(Scope::new("anna"));
            app.clone().oneshot(request.body(String::new()).unwrap()).await.unwrap().status().as_u16()
        }
    };
    survives_failover_and_crash(start).await
}

/// The owner's reconnection stands for its next invocation.
#[tokio::test(start_paused = true)]
async fn a_lambda_function_with_a_short_timeout_survives_a_failover() {
    let timeout = Duration::from_secs(6);
    let retries = with_production_layer(|routes, layer| for_lambda(routes, layer, timeout)).await;
    assert!(retries.slowest < timeout, "{retries:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_with_a_status_route_survives_a_failover() {
    let retries = with_production_layer(|routes, layer| with_status(routes, layer, Duration::from_secs(10))).await;
    assert!(retries.rejections.iter().all(|status| *status == 202), "{retries:?}");
}

#[tokio::test(start_paused = true)]
async fn a_recommended_job_survives_a_failover_and_needs_one_redelivery_after_a_crash() {
    let lease = printed(&read("docs/work.md"), "lease");
    for is_recommended in [true, false] {
        let start = async |link, work: Work| {
            let once = Once::new(link).lease(lease);
            let once = if is_recommended { once.recommended() } else { once };
            async move || {
                let work = work.clone();
                let run = once.key("orders", "message-1").run(async move |_| {
                    work.run().await;
                    std::io::Result::Ok(())
                });
                match run.await {
                    Ok(_) => 200,
                    Err(OnceError::Refused(reason)) => reason.status().as_u16(),
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let retries = survives_failover_and_crash(start).await;
        assert_eq!(retries.rejections.is_empty(), is_recommended, "{retries:?}");
        assert!(retries.slowest <= lease + Duration::from_secs(2), "the lease plus the work: {retries:?}");
    }
}
