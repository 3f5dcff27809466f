//! Forms that a script submits. Unlike a page navigation, a script reads each response.

use http::{HeaderValue, Method};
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

#[tokio::test]
async fn a_put_or_delete_is_deduplicated_only_with_methods() {
    let all = [Method::POST, Method::PATCH, Method::PUT, Method::DELETE];
    let form = || layer().strict_form("key").scope(caller);
    for (layer, runs) in [(form(), 4), (form().methods(all), 2)] {
        let shop = EchoShop::open(layer).await;
        for method in ["PUT", "PUT", "DELETE", "DELETE"] {
            assert_eq!(shop.send(method, "/items/1", &[], &format!("key={method}")).await.status, 201);
        }
        assert_eq!(shop.runs.total(), runs);
    }
}

#[tokio::test]
async fn a_script_can_read_the_name_of_a_rejection() {
    let layer = layer()
        .strict_form("key")
        .methods([Method::POST, Method::PATCH, Method::PUT, Method::DELETE])
        .rejection_response(|rejection, page| {
            let name = HeaderValue::from_static(rejection.name());
            page.headers_mut().insert("form-error", name);
            // To use your own design, also replace the page's body here.
        })
        .scope(caller);
    let shop = EchoShop::open(layer).await;
    assert_eq!(shop.send("DELETE", "/items/1", &[], "key=k").await.status, 201);
    for (path, body, name) in [("/items/2", "key=k", "key-reused"), ("/items/2?key=new", "", "key-missing")] {
        assert_eq!(shop.send("DELETE", path, &[], body).await.headers["form-error"], name);
    }
    assert_eq!(shop.send("DELETE", "/items/2", &[], "key=new").await.status, 201);
    assert_eq!(shop.runs.total(), 2);
}
