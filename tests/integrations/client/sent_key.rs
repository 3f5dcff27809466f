//! A caller of the Tower layers learns the key of a request that failed.

use super::*;

#[tokio::test(start_paused = true)]
async fn the_caller_learns_the_key_after_any_failure() {
    for own in [None, Some("idempotency-key"), Some("x-idempotency-key")] {
        for failure in ["error", "response", "timeout", "dropped"] {
            let seen = Arc::<Mutex<BTreeSet<HeaderValue>>>::default();
            let noted = Arc::clone(&seen);
            let server = service_fn(move |request: Request<()>| {
                noted.lock().unwrap().extend(request.headers().values().cloned());
                async move {
                    match failure {
                        "error" => Err("the connection broke"),
                        "response" => Ok(Response::builder().status(503).body(String::new()).unwrap()),
                        _ => std::future::pending().await,
                    }
                }
            });
            let client = ServiceBuilder::new()
                .layer(KeyLayer::new())
                .layer(RetryLayer::new(RetryPolicy::new()))
                .layer(TimeoutLayer::new(Duration::from_secs(45)))
                .layer(BufferLayer::new())
                .service(server);
            let key = SentKey::new();
            let request = own.iter().fold(Request::post("/"), |request, name| request.header(*name, "mine"));
            let call = client.oneshot(request.extension(key.clone()).body(()).unwrap());
            let result = timeout(Duration::from_secs(if failure == "dropped" { 1 } else { 345 }), call).await;

            assert_eq!(result.is_err(), failure == "dropped");
            let sent = key.get().unwrap();
            assert_eq!(sent == "mine", own.is_some());
            assert!(!format!("{key:?}").contains(sent.to_str().unwrap()));
            assert_eq!(*seen.lock().unwrap(), BTreeSet::from([sent]), "{failure}");
        }
    }
}
