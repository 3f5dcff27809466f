//! The parts of an exchange share one allocation, but each is dropped when the layer is done with it.

use std::{
    convert::Infallible,
    future::{pending, ready},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, combinators::BoxBody};
use tower::{Layer, ServiceExt, service_fn};

use crate::{
    IdempotencyKey, IdempotencyLayer, MemoryStore, Scope, Store,
    store::{RecordId, State},
};

/// Notes each dropped part, with the state of the record at that time.
#[derive(Clone, Default)]
struct Drops {
    store: Arc<MemoryStore>,
    log: Arc<Mutex<Vec<(&'static str, &'static str)>>>,
}

struct Part(&'static str, Drops);

impl Drop for Part {
    fn drop(&mut self) {
        let Self(name, drops) = self;
        let id = RecordId::new(Scope::NONE, IdempotencyKey::new("k").unwrap());
        let state = match drops.store.lookup(&id).now_or_never().unwrap().unwrap().map(|record| record.state) {
            None => "absent",
            Some(State::InFlight { .. }) => "in flight",
            Some(State::Abandoned { .. }) => "abandoned",
            Some(State::Completed(_)) => "completed",
        };
        drops.log.lock().unwrap().push((name, state));
    }
}

impl Drops {
    fn body(&self, name: &'static str) -> BoxBody<Bytes, Infallible> {
        let part = Part(name, self.clone());
        let body = Full::from("data").map_err(move |error| {
            let _held = &part;
            error
        });
        body.boxed()
    }

    /// Sends a request to a service that returns this future.
    async fn send<F>(&self, respond: impl Fn(Self) -> F + Copy + Send + 'static) -> StatusCode
    where
        F: Future<Output = Response<BoxBody<Bytes, Infallible>>> + Send + 'static,
    {
        let part = Arc::new(Part("service", self.clone()));
        let service = service_fn(move |_| {
            let Part(_, drops) = &*Arc::clone(&part);
            respond(drops.clone()).map(Ok::<_, Infallible>)
        });
        let layer = IdempotencyLayer::new(Arc::clone(&self.store)).run_timeout(Duration::from_secs(1));
        let request = Request::post("/").header("idempotency-key", "k").body(self.body("request body")).unwrap();
        // `oneshot` drops the service after the call, so only the layer keeps the part.
        layer.layer(service).oneshot(request).await.unwrap().status()
    }
}

#[tokio::test]
async fn the_bodies_are_dropped_before_the_next_write_and_the_service_after_the_last() {
    let drops = Drops::default();
    assert_eq!(drops.send(|drops| ready(Response::new(drops.body("response body")))).await, StatusCode::OK);
    let expected = [("request body", "absent"), ("response body", "in flight"), ("service", "completed")];
    assert_eq!(*drops.log.lock().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_future_that_times_out_is_dropped_before_its_run_ends() {
    let drops = Drops::default();
    let status = drops.send(|drops| async move {
        let _part = Part("future", drops);
        pending().await
    });
    assert!(status.await.is_server_error());
    assert_eq!(
        *drops.log.lock().unwrap(),
        [("request body", "absent"), ("future", "in flight"), ("service", "abandoned")]
    );
}
