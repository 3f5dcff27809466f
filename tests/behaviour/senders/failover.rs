//! The recipes for jobs, and those that take the production page's layer, under a database failover and a crash.

use axum::routing::post;
use support::two_instances::{Link, Retries, Work, replays_after_any_failover, survives_failover_and_crash};
use tower_idempotency::{EncryptedStore, EncryptionKeys, OnAbandoned, Once, OnceError};

use super::{lambda::lambda_layer, recipes::status::with_status, *};

type Layer = IdempotencyLayer<EncryptedStore<Link>>;

fn production(layer: Layer) -> Layer {
    layer.recommended().scope(caller)
}

fn rerunning(layer: Layer) -> Layer {
    production(layer).on_abandoned(OnAbandoned::Rerun)
}

/// Checks a recipe with the production layer, and then with reruns. Returns the retries after a crash of the latter.
async fn retries_with(recipe: impl Fn(Router, EncryptedStore<Link>, fn(Layer) -> Layer) -> Router) -> Retries {
    let start = async |link, work: Work, options| {
        let store = EncryptedStore::new(link, EncryptionKeys::new(1, [7; 32]));
        let app = recipe(Router::new().route("/", post(move || work.run())), store, options);
        async move || {
            let request = Request::post("/").header(KEY.0, KEY.1).extension(Scope::new("tenant"));
            app.clone().oneshot(request.body(String::new()).unwrap()).await.unwrap().status().as_u16()
        }
    };
    replays_after_any_failover(async |link, work| start(link, work, production).await).await;
    survives_failover_and_crash(async |link, work| start(link, work, rerunning).await).await
}

/// The owner's reconnection stands for its next invocation.
#[tokio::test(start_paused = true)]
async fn a_lambda_function_with_a_short_timeout_survives_a_failover() {
    let timeout = Duration::from_secs(6);
    let retries =
        retries_with(|routes, store, options| routes.route_layer(lambda_layer(store, timeout, options))).await;
    assert!(retries.slowest < timeout, "{retries:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_with_a_status_route_survives_a_failover() {
    let limit = Duration::from_secs(10);
    let retries = retries_with(|routes, store, options| with_status(routes, options(Layer::new(store)), limit)).await;
    // Only the retry that takes the key over starts the work, so only that one gets 202.
    let (takeover, waiting) = retries.rejections.split_last().unwrap();
    assert!(*takeover == 202 && waiting.iter().all(|status| *status == 409), "{retries:?}");
}

#[tokio::test(start_paused = true)]
async fn a_job_survives_a_failover_and_needs_one_redelivery_after_a_crash() {
    let lease = Duration::from_secs(180);
    for is_recommended in [true, false] {
        let start = async |link, work: Work| {
            let once = Once::new(link);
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
        assert!(retries.rejections.is_empty(), "{retries:?}");
        assert!(retries.slowest <= lease + Duration::from_secs(2), "the lease plus the work: {retries:?}");
    }
}
