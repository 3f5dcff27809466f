//! The layer allocates nothing for an unguarded request, and a known number of times for a guarded request.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    task::{Context, Waker},
};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::{Empty, Full};
use stats_alloc::Region;
use tower::{Layer, Service, service_fn, util::ServiceFn};
use tower_idempotency::{IdempotencyLayer, MemoryStore};

use crate::{HEAP, alone};

/// Allocations and reallocations of a guarded request: most that one may need whose small body comes in one piece, its
/// record in the memory store included, and its part of the growth of that store.
const MOST_OF_A_FIRST_REQUEST: f64 = 13.1;
/// The same for a replay.
const MOST_OF_A_REPLAY: f64 = 8.0;

type Handler<B> = fn(Request<B>) -> Ready<Result<Response<Full<Bytes>>, Infallible>>;

/// Answers at once, without an allocation.
fn bare<B>() -> ServiceFn<Handler<B>> {
    service_fn(|_| ready(Ok(Response::new(Full::from("answer")))))
}

fn request(method: Method, key: Option<String>) -> Request<Full<Bytes>> {
    let mut request = Request::new(Full::from("body"));
    *request.method_mut() = method;
    if let Some(key) = key {
        request.headers_mut().insert("idempotency-key", HeaderValue::try_from(key).unwrap());
    }
    request
}

/// Counts the allocations of calling a service and polling its response, for requests that are made before.
///
/// The test harness may allocate at the same time, in another thread; the least of some rounds is free of that.
fn allocations<S, B>(service: &mut S, mut requests: impl FnMut(usize) -> Vec<Request<B>>) -> usize
where
    S: Service<Request<B>>,
{
    let mut least = usize::MAX;
    for round in 0..5 {
        let requests = requests(round);
        let mut responses = Vec::with_capacity(requests.len());
        let region = Region::new(HEAP);
        for request in requests {
            assert!(service.poll_ready(&mut Context::from_waker(Waker::noop())).is_ready());
            responses.push(service.call(request).now_or_never().expect("nothing here has to wait"));
        }
        let change = region.change();
        least = least.min(change.allocations + change.reallocations);
    }
    least
}

#[test]
fn only_a_guarded_request_allocates_and_not_more_than_is_documented() {
    const MANY: usize = 1000;
    alone();
    let many = |method: Method, key: Option<&str>| {
        let key = key.map(str::to_owned);
        move |_| (0..MANY).map(|_| request(method.clone(), key.clone())).collect()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let guard = || IdempotencyLayer::new(MemoryStore::new());
    let mut layered = guard().layer(bare());

    for (method, key) in
        [(Method::GET, None), (Method::GET, Some("k")), (Method::DELETE, Some("\"")), (Method::POST, None)]
    {
        let bare = allocations(&mut bare(), many(method.clone(), key));
        let passed = allocations(&mut layered, many(method.clone(), key));
        assert_eq!(passed, bare, "{method} with the key {key:?} passes through");
    }
    let without_body = |_| (0..MANY).map(|_| Request::new(Empty::<Bytes>::new())).collect();
    assert_eq!(allocations(&mut guard().layer(bare()), without_body), allocations(&mut bare(), without_body));

    // The very first guarded request starts the renewal of leases.
    runtime.block_on(async { layered.call(request(Method::POST, Some("k".to_owned()))).await }).unwrap();
    let _inside = runtime.enter();
    let first = |round| (0..MANY).map(|nr| request(Method::POST, Some(format!("k-{round}-{nr}")))).collect();
    let bare = allocations(&mut bare(), first);
    let first = (allocations(&mut layered, first) - bare) as f64 / MANY as f64;
    let replay = |_| (0..MANY).map(|_| request(Method::POST, Some("k-0-0".to_owned()))).collect();
    let replay = (allocations(&mut layered, replay) - bare) as f64 / MANY as f64;
    println!("allocations of a guarded request: {first} at first, {replay} of a replay");
    assert!(first > 0.0 && first <= MOST_OF_A_FIRST_REQUEST, "{first}");
    assert!(replay > 0.0 && replay <= MOST_OF_A_REPLAY, "{replay}");
}

/// Counts allocated bytes, because they show repeated copying and do not depend on the load of the machine.
#[tokio::test]
async fn the_cost_of_a_semantic_fingerprint_is_linear() {
    alone();
    type Shape = fn(usize) -> String;
    let shapes: [(&str, Shape); 5] = [
        ("json", |n| format!("{{{}\"\":0}}", String::from_iter((0..n).rev().map(|n| format!("\"{n:05}\":1,"))))),
        ("json", |n| format!("[{}0]", "1e999999999,".repeat(n))),
        ("json", |n| format!("{}{}{}", "{\"a\":".repeat(128), "7".repeat(8 * n), "}".repeat(128))),
        ("x-www-form-urlencoded", |n| (0..n).rev().map(|n| format!("{n:05}=%20&")).collect()),
        ("x-www-form-urlencoded", |n| "a[]=+&".repeat(n)),
    ];
    for (subtype, shape) in shapes {
        let mut costs = Vec::new();
        for n in [2048, 8 * 2048] {
            let layer = IdempotencyLayer::new(MemoryStore::new());
            let mut request = request(Method::POST, Some("k".to_owned())).map(|_| Full::<Bytes>::from(shape(n)));
            request.headers_mut().insert("content-type", format!("application/{subtype}").parse().unwrap());
            let region = Region::new(HEAP);
            assert_eq!(layer.layer(bare()).call(request).await.unwrap().status(), 200);
            costs.push(region.change().bytes_allocated);
        }
        assert!((2 * costs[0]..10 * costs[0]).contains(&costs[1]), "{costs:?} for {}", shape(2));
    }
}
