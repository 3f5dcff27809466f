//! A retry that does not reach the steps of an inner resumable layer still leaves that work to a later attempt.

use axum::{middleware::map_response, response::Response};

use crate::engine::harness::*;

fn plain(store: &Arc<Faulty<MemoryStore>>) -> IdempotencyLayer<Arc<Faulty<MemoryStore>>> {
    IdempotencyLayer::new(Arc::clone(store)).scope(|_| Some("tenant".into()))
}

/// Refunds one line in its first attempt, and always fails.
async fn refund(attempt: Attempt) -> Reply {
    if !attempt.is_rerun() {
        attempt.item("line 1", async |_| Ok(())).await?;
    }
    FAILED
}

#[tokio::test(start_paused = true)]
async fn the_record_outlasts_the_outer_retention_although_the_retry_wrote_nothing_after_its_claim() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layer = plain(&store);
    let route = post_boxed(refund).route_layer(layer.clone().resumable().without_search());
    let app = Router::new().route("/", route).route_layer(layer.clone());
    assert_eq!(request(&app, "/", Some("k")).await, 500);

    store.fail_all(Operation::Renew, Fault::BeforeEffect);
    assert_eq!(request(&app, "/", Some("k")).await, 500);
    advance(30 * 24 * 60 * MINUTE).await;
    assert_eq!(fate(&layer).await, "interrupted");
}

#[tokio::test(start_paused = true)]
async fn middleware_that_turns_the_failure_of_a_retry_into_a_success_stores_nothing_over_an_earlier_item() {
    let layer = plain(&Arc::new(Faulty::new(MemoryStore::new())));
    let route = post_boxed(refund).route_layer(layer.clone().resumable());
    let app = Router::new().route("/", route).route_layer(map_response(async |_: Response| StatusCode::OK));
    let app = app.route_layer(layer.clone());
    for _ in 0..2 {
        assert_eq!((request(&app, "/", Some("k")).await, fate(&layer).await), (200, "interrupted"));
    }
}

/// The plain layer alone stands for middleware that responds before the retry reaches the inner layer.
#[tokio::test(start_paused = true)]
async fn the_first_commit_of_an_inner_layer_records_that_its_rules_apply() {
    let mut shop = check(RESUMABLE_IN_PLAIN, &[("commit a; crash", "ran a, committed a, 500")]).await;
    shop.mode = PLAIN;
    shop.check(&[("respond 403", "503")]).await;
    shop.mode = RESUMABLE_IN_PLAIN;
    shop.check(&[("commit a", "201")]).await;
    // Only that commit needs a write.
    let two_commits = "commit a; store fails every renew; commit b";
    check(RESUMABLE_IN_PLAIN, &[(two_commits, "ran a, committed a, ran b, committed b, 201")]).await;
    check(RESUMABLE, &[("store fails every renew; commit a", "ran a, committed a, 201")]).await;
}
