//! Settling and releasing a stored server error from Rust, on each store and through its wrappers.

use support::{
    calls::{DAY, id},
    fresh::{Fresh, KINDS},
    map_store::MapStore,
    prelude::*,
};
use tower_idempotency::{CachedStore, Settled, store::Record};

type Layer = IdempotencyLayer<Arc<dyn Store>>;

fn layer(store: impl Store) -> Layer {
    let layer = IdempotencyLayer::new(Arc::new(store) as Arc<dyn Store>);
    layer.scope(|_| Some(id("k").scope().clone())).store_timeout(PATIENCE)
}

/// Sends a request whose handler responds with this status, and returns the status that the client gets.
async fn send(layer: &Layer, status: u16) -> u16 {
    let handler = async move || StatusCode::from_u16(status).unwrap();
    let app = Router::new().fallback(handler).layer(layer.clone());
    let request = Request::post("/").header("idempotency-key", "k").body(axum::body::Body::empty()).unwrap();
    app.oneshot(request).await.unwrap().status().as_u16()
}

async fn look_up(store: &impl Store) -> Record {
    store.lookup(&id("k")).await.unwrap().unwrap()
}

fn created() -> Response<Bytes> {
    Response::builder().status(201).body("paid".into()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_error_that_was_looked_up_is_settled_or_released_and_no_cache_replays_it() {
    for kind in KINDS {
        let store = Fresh::of(kind);
        let (service, operator, key) = (layer(CachedStore::new(store.clone())), layer(store.clone()), id("k"));
        assert_eq!([send(&service, 500).await, send(&service, 200).await], [500, 500]);
        assert_eq!(operator.release(&key).await.unwrap(), Settled::Completed);
        assert_eq!(operator.settle(&key, &created()).await.unwrap(), Settled::Completed);

        let first = operator.as_of(&look_up(&store).await);
        assert_eq!(first.release(&key).await.unwrap(), Settled::Done, "{kind}");
        assert_eq!(send(&service, 408).await, 408);
        assert_eq!(first.release(&key).await.unwrap(), Settled::Completed);
        assert_eq!(first.settle(&key, &created()).await.unwrap(), Settled::Completed);
        assert!(first.forget(&key).await.unwrap_err().is_rejected());

        let second = operator.as_of(&look_up(&store).await);
        assert_eq!(second.settle(&key, &created()).await.unwrap(), Settled::Done, "{kind}");
        assert_eq!(second.release(&key).await.unwrap(), Settled::Completed);
        assert_eq!(operator.as_of(&look_up(&store).await).release(&key).await.unwrap(), Settled::Completed);
        assert_eq!(send(&service, 200).await, 201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_settled_error_is_kept_for_the_retention_of_the_settling_layer() {
    let store = Arc::new(MemoryStore::new());
    let service = layer(Arc::clone(&store));
    send(&service, 500).await;
    let operator = service.clone().retention(3 * DAY).as_of(&look_up(&store).await);
    assert_eq!(operator.settle(&id("k"), &created()).await.unwrap(), Settled::Done);
    for status in [201, 200] {
        tokio::time::advance(2 * DAY).await;
        assert_eq!(send(&service, 200).await, status);
    }
}

#[tokio::test]
async fn a_store_that_cannot_amend_or_forget_fails_and_keeps_the_error() {
    let store = MapStore::new(None);
    let service = layer(Arc::clone(&store));
    send(&service, 500).await;
    let before = look_up(&store).await;
    assert!(service.as_of(&before).settle(&id("k"), &created()).await.unwrap_err().is_rejected());
    assert!(service.as_of(&before).release(&id("k")).await.unwrap_err().is_rejected());
    assert_eq!((look_up(&store).await.token, send(&service, 200).await), (before.token, 500));
}

#[tokio::test]
async fn a_key_has_its_error_or_the_new_response_after_a_failed_settlement() {
    for (fault, status, repeated) in
        [(Fault::BeforeEffect, 500, Settled::Done), (Fault::AfterEffect, 201, Settled::Completed)]
    {
        let store = Arc::new(Faulty::new(MemoryStore::new()));
        let service = layer(Arc::clone(&store));
        send(&service, 500).await;
        let operator = service.as_of(&look_up(&store).await);
        store.fail_next(Operation::Complete, fault);
        operator.settle(&id("k"), &created()).await.unwrap_err();
        assert_eq!(send(&service, 200).await, status);
        assert_eq!(operator.settle(&id("k"), &created()).await.unwrap(), repeated);
        assert_eq!(send(&service, 200).await, 201);
    }
}

#[tokio::test]
async fn the_error_of_a_layer_that_has_steps_is_settled_but_not_released() {
    let store = Arc::new(MemoryStore::new());
    let service = layer(Arc::clone(&store)).on_abandoned(OnAbandoned::Rerun);
    send(&service, 500).await;
    let operator = service.as_of(&look_up(&store).await);
    assert!(operator.release(&id("k")).await.unwrap_err().is_rejected());
    assert_eq!(operator.settle(&id("k"), &created()).await.unwrap(), Settled::Done);
}
