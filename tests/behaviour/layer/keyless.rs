//! `guard_keyless`: one handler serves requests with and without a key.

use support::prelude::*;
use tower_idempotency::StepError;

const KEY: Option<&str> = Some("idempotency-key");

/// Sends a POST, with a key in this header if there is one.
async fn send(server: &Server, header: Option<&str>, body: &'static str) -> Answer {
    let request = header.into_iter().fold(Request::post(server.uri("/")), |request, name| request.header(name, "k"));
    Http::new(Version::Http1).send(request.body(body.into()).unwrap()).await.unwrap()
}

/// Responds with the key that its step would send to a gateway.
fn stepping() -> Router {
    async fn charge(attempt: Attempt) -> Result<String, StepError<Infallible>> {
        attempt.step("charge", async |key| Ok(key)).await
    }
    Router::new().route("/", post(charge))
}

#[tokio::test]
async fn equal_requests_without_a_key_each_run_with_their_own_key_for_the_gateway() {
    let layer = IdempotencyLayer::new(fresh_store()).on_abandoned(OnAbandoned::Rerun);
    let server = serve(stepping().layer(layer.guard_keyless())).await;
    let (first, second) = (send(&server, None, "").await, send(&server, None, "").await);
    assert_eq!([first.status, second.status], [200, 200]);
    assert_ne!(first.text(), second.text());
    assert!(!send(&server, KEY, "").await.is_replay());
    assert!(send(&server, KEY, "").await.is_replay());
}

#[tokio::test]
async fn a_random_key_hides_no_mistake_and_lifts_no_rule() {
    let layer = IdempotencyLayer::new(MemoryStore::new()).on_abandoned(OnAbandoned::Rerun).guard_keyless();
    for (app, header, status) in [
        (stepping(), None, 400),
        (stepping(), KEY, 500),
        (stepping().layer(layer.clone().key_headers([HeaderName::from_static("x-other")])), KEY, 500),
        (stepping().layer(layer.clone().require_key()), None, 400),
        (stepping().layer(layer.clone().scope(|_| None)), None, 401),
        (stepping().layer(layer.request_limit(1)), None, 413),
    ] {
        assert_eq!(send(&serve(app).await, header, "10").await.status, status);
    }
}

#[tokio::test]
async fn the_key_of_an_outer_layer_is_not_replaced() {
    let layer = IdempotencyLayer::new(MemoryStore::new());
    let app = Router::new().route("/", post(async |attempt: Attempt| attempt.key().as_str().to_owned()));
    let app = app.layer(layer.clone().guard_keyless()).layer(layer.key_headers([HeaderName::from_static("x-other")]));
    assert_eq!(send(&serve(app).await, Some("x-other"), "").await.text(), "k");
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn transactions_commit_or_roll_back_and_their_records_expire_soon() {
    use http::request::Parts;
    use support::sql::Home;
    use tower_idempotency::{TransactionError, store::Filter};

    for home in Home::each().await {
        let (pool, store) = (home.pool(2).await, home.store(2).await);
        pool.run("create table orders (name varchar(100))").await;
        let own = pool.clone();
        let order = async move |head: Parts, name: String| {
            own.write(&head.extensions, &format!("insert into orders values ('{name}')")).await?;
            Ok::<_, TransactionError>(if name == "paid" { Outcome::Done } else { Outcome::Interrupted })
        };
        let layer = IdempotencyLayer::transactional(store.clone()).guard_keyless();
        let layer = layer.on_abandoned(OnAbandoned::Refuse).store_timeout(PATIENCE);
        let server = serve(Router::new().route("/", post(order)).layer(layer)).await;
        for (header, name) in [(None, "paid"), (None, "lost"), (KEY, "paid")].repeat(2) {
            assert_eq!(send(&server, header, name).await.status, 200);
        }
        assert_eq!(pool.column("select name from orders", 0).await, ["paid"; 3]);
        let records = store.list(&Filter::default(), None, 100).await.unwrap().records;
        assert_eq!(records.len(), 5);
        for record in records {
            assert_eq!(record.expires_in.as_secs() <= 300, record.key.as_str().starts_with("keyless-"), "{record:?}");
        }
    }
}
