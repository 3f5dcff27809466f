//! Forms that a script submits. Unlike a page navigation, a script reads each response.

use tower_idempotency::MemoryStore;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_navigation_with_other_values_is_no_second_click_of_a_submission_by_a_script() {
    for (accepts, expected) in [("text/html", 200), ("application/json", 400)] {
        let layer = IdempotencyLayer::new(MemoryStore::new()).form("key").scope(caller);
        let app = Router::new().fallback(async || ()).layer(layer);
        for (accepts, form, expected) in [(accepts, "key=k&item=tea", 200), ("text/html", "key=k&item=milk", expected)]
        {
            let request = Request::post("/").header("accept", accepts).body(form.to_owned()).unwrap();
            assert_eq!(app.clone().oneshot(request).await.unwrap().status(), expected);
        }
    }
}
