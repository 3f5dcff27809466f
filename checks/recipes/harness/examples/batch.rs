use recipes_check::{book, bookings, post_json};

example!();

#[tokio::main]
async fn main() {
    use tower_idempotency::{IdempotencyLayer, MemoryStore};
    // Customer 1 has used the key 1 on an HTTP route with the same store.
    let layer = IdempotencyLayer::new(MemoryStore::new()).scope(|_| Some("1".into()));
    post_json(Router::new().route("/", post(async || ())).route_layer(layer.clone()), "/", String::new()).await;

    let once = Once::from(layer);
    let app = app(once.clone(), "batch").nest("/outlet", app(once.clone(), "outlet"));
    for (path, customer, last, chairs) in
        [("/orders", 1, 2, 1), ("/orders", 1, 3, 1), ("/orders", 2, 2, 2), ("/outlet/orders", 1, 2, 3)]
    {
        let batch = format!(r#"[{{"key":"1","item":"chair in a batch"}},{{"key":"{last}","item":"table"}}]"#);
        post_json(app.clone().layer(Extension(Customer(customer))), path, batch).await;
        assert_eq!(bookings("chair in a batch"), chairs);
    }
    let stored = once.status(&once.key("batch/1", "1").id().unwrap()).await.unwrap();
    assert_eq!(stored, tower_idempotency::KeyStatus::Completed(1));

    let anonymous = http::Request::post("/orders").header("content-type", "application/json");
    let anonymous = anonymous.body(r#"[{"key":"9","item":"sofa"}]"#.to_owned()).unwrap();
    assert!(!tower::ServiceExt::oneshot(app, anonymous).await.unwrap().status().is_success());
    assert_eq!(bookings("sofa"), 0);
}
