//! Counts, in a proxy, the round trips to the store that each kind of request needs.

use axum::{Router, body::Body, routing::post};
use http::{Request, StatusCode};
use support::{proxy::Proxy, sockets::PATIENCE};
use tower::ServiceExt;
use tower_idempotency::{Attempt, IdempotencyLayer, OnAbandoned, Store};

#[cfg(any(feature = "mysql", feature = "postgres"))]
mod sql;

#[cfg(feature = "redis")]
#[tokio::test]
async fn on_redis() {
    use support::redis_server;
    use tower_idempotency::RedisStore;

    let proxy = Proxy::before(redis_server::Server::shared().address()).await;
    let store = RedisStore::connect(format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let store = store.prefix(redis_server::prefix());
    assert_eq!(plain(&proxy, store).await, Plain { first: 2, replay: 1, released: 2, with_step: 4 });
}

#[cfg(feature = "redis")]
#[tokio::test]
async fn erasing_a_scope_on_redis_takes_one_round_trip_for_each_page() {
    let server = support::redis_server::Server::start(&[]);
    server.command::<()>(&["EVAL", "for n = 1, 10000 do redis.call('SET', n, '') end", "0"]);
    let proxy = Proxy::before(server.address()).await;
    let store = tower_idempotency::RedisStore::connect(("127.0.0.1", proxy.port())).await.unwrap();
    let layer = patient(IdempotencyLayer::new(store));
    let erase = async { assert_eq!(layer.erase_scope(&"tenant".into()).await.unwrap().left(), 0) };
    let sent = proxy.round_trips(erase).await;
    let pages = sent.iter().filter(|sent| String::from_utf8_lossy(sent).contains("MATCH")).count();
    assert!(pages > 30 && sent.len() <= pages + 5, "{} round trips for {pages} pages", sent.len());
}

#[derive(Debug, PartialEq)]
struct Plain {
    first: usize,
    replay: usize,
    released: usize,
    with_step: usize,
}

async fn plain(proxy: &Proxy, store: impl Store) -> Plain {
    let step = async |attempt: Attempt| attempt.step("charge", async |_| Ok::<_, String>(())).await.unwrap();
    let layer = patient(IdempotencyLayer::new(store));
    let app = Router::new()
        .route("/", post(async || ()))
        .route("/busy", post(async || StatusCode::TOO_MANY_REQUESTS))
        .layer(layer.clone())
        .route("/step", post(step).layer(layer.on_abandoned(OnAbandoned::Rerun)));
    send(&app, "/", "done", 200).await;
    Plain {
        first: count(proxy, async |key| send(&app, "/", key, 200).await).await,
        replay: count(proxy, async |_| send(&app, "/", "done", 200).await).await,
        released: count(proxy, async |key| send(&app, "/busy", key, 429).await).await,
        with_step: count(proxy, async |key| send(&app, "/step", key, 200).await).await,
    }
}

/// Leaves out what sqlx sends when a connection leaves its pool or comes back.
async fn count(proxy: &Proxy, request: impl AsyncFn(&str)) -> usize {
    let of_pool: [&[u8]; 5] = [
        b"S\0\0\0\x04",
        b"Q\0\0\0\x2cROLLBACK TO SAVEPOINT _sqlx_savepoint_1",
        b"Q\0\0\0\x0dROLLBACK",
        b"\x01\0\0\0\x0e",
        b"\x09\0\0\0\x03ROLLBACK",
    ];
    fewest(proxy, |sent| !of_pool.iter().any(|start| sent.starts_with(start)), request).await
}

/// Repeats a request with new keys, because the first ones also log in and prepare statements.
async fn fewest(proxy: &Proxy, counts: impl Fn(&[u8]) -> bool, request: impl AsyncFn(&str)) -> usize {
    let mut fewest = usize::MAX;
    for _ in 0..20 {
        let sent = proxy.round_trips(request(&uuid::Uuid::new_v4().to_string())).await;
        fewest = fewest.min(sent.iter().filter(|sent| counts(sent)).count());
    }
    fewest
}

async fn send(app: &Router, path: &str, key: &str, status: u16) {
    let request = Request::post(path).header("idempotency-key", key).body(Body::empty()).unwrap();
    assert_eq!(app.clone().oneshot(request).await.unwrap().status(), status);
}

fn patient<S: Store>(layer: IdempotencyLayer<S>) -> IdempotencyLayer<S> {
    layer.lease(10 * PATIENCE).store_timeout(PATIENCE)
}
