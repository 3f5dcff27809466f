//! The stamp on a form's stored response, which has had a second line for the method and the path since 0.1.13.

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response, response::Parts};
use support::{
    calls::{DAY, claimed, id, kept, until},
    log::Log,
    sockets::Answer,
};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{IdempotencyLayer, MemoryStore, Store, StoredResponse};

use super::{
    dumps::{Database, STORES},
    program::{Instance, SHOP, released},
};

const STAMP: &str = "idempotent-form";

/// Returns a stored response to `POST /pay` from a browser with the cookie `cart=old`.
fn golden(name: &str) -> StoredResponse {
    let mut lines = include_str!("../golden/form-stamps.txt").lines();
    let encoded = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    StoredResponse::from_encoded(hex::decode(encoded).unwrap()).unwrap()
}

async fn submit(store: &Arc<MemoryStore>, path: &str, cookie: &str, sets: Option<&'static str>) -> Parts {
    let layer = IdempotencyLayer::new(Arc::clone(store)).form("key").scope(|_| Some("tenant".into()));
    let pay = service_fn(move |_| async move {
        let head = sets.into_iter().fold(Response::builder(), |head, cookie| head.header("set-cookie", cookie));
        Ok::<_, Infallible>(head.body("paid".to_owned()).unwrap())
    });
    let request = Request::post(path).header("cookie", cookie).body("key=k".to_owned());
    layer.layer(pay).oneshot(request.unwrap()).await.unwrap().into_parts().0
}

#[tokio::test(start_paused = true)]
async fn a_new_stamp_has_the_golden_bytes_apart_from_its_time() {
    for (name, sets) in [("action", None), ("cookie-and-action", Some("cart=new"))] {
        let store = Arc::default();
        submit(&store, "/pay?a=1", "cart=old", sets).await;
        let mut stored = kept(&store, "k").await.unwrap().to_response().unwrap();
        let stamp = stored.headers_mut().get_mut(STAMP).unwrap();
        if let Some((_, digests)) = stamp.to_str().unwrap().split_once(' ') {
            *stamp = format!("1798900000000 {digests}").parse().unwrap();
        }
        assert_eq!(StoredResponse::of(&stored).as_encoded(), golden(name).as_encoded());
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_click_reads_each_golden_stamp() {
    for (name, other_path) in
        [("no-stamp", 200), ("cookie-without-action", 200), ("action", 400), ("cookie-and-action", 400)]
    {
        for (path, cookie, status) in [("/pay", "cart=old", 200), ("/pay", "cart=later", 200), ("/x", "", other_path)] {
            let (log, _guard) = Log::start();
            let store = Arc::default();
            let token = claimed(&store, "k").await;
            let finish = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                Store::complete(&store, &id("k"), token, &golden(name), DAY).await.unwrap()
            };
            let (second, _) = tokio::join!(submit(&store, path, cookie, None), finish);
            assert!(second.status == status && !second.headers.contains_key(STAMP), "{name}, {path}: {second:?}");
            assert_eq!(second.headers.contains_key("set-cookie"), name.contains("cookie") && cookie == "cart=old");
            assert_eq!(log.events("form_changes_ignored", &["WARN"]).len(), usize::from(status == 200));
        }
    }
}

async fn navigate(shop: &Instance, preset: &str, path: &str, cart: &str, form: String) -> Answer {
    let request = Request::post(format!("{}{path}", shop.url))
        .header("x-options", format!("cookie-scope sets-cookie {preset}"))
        .header("accept", "text/html")
        .header("cookie", format!("session=anna; cart={cart}"));
    let response = shop.http.send(request.body(Bytes::from(form).into()).unwrap()).await.unwrap();
    assert!(!response.headers.contains_key(STAMP), "{response:?}");
    response
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_read_each_others_forms() {
    for store in STORES {
        let database = Database::empty(store).await;
        let [old, new] = [&released("shop"), SHOP].map(|it| Instance::start(it, &[&database.url(), "--migrate"]));
        let [old, lenient, strict] = [(&old, "form-preset"), (&new, "form-preset"), (&new, "strict-form")];
        for (writer, reader, other_amount) in
            [(old, lenient, 201), (lenient, old, 201), (strict, old, 201), (old, strict, 400), (strict, lenient, 201)]
        {
            for (path, cart, amount, status) in [
                ("/pay", "old", 1, 201),
                ("/pay", "later", 1, 201),
                ("/pay", "old", 2, other_amount),
                ("/delete", "old", 1, 400),
            ] {
                let double_click = || async move {
                    let key = uuid::Uuid::new_v4();
                    let start = Instant::now();
                    navigate(writer.0, writer.1, "/pay", "old", format!("id={key}&amount=1")).await;
                    let second = navigate(reader.0, reader.1, path, cart, format!("id={key}&amount={amount}")).await;
                    (start.elapsed() < Duration::from_millis(1900)).then_some(second)
                };
                let second = until("two clicks are close enough", double_click).await;
                assert_eq!((second.status.as_u16(), second.is_replay()), (status, status == 201), "{path} {amount}");
                assert_eq!(second.headers.contains_key("set-cookie"), status == 201 && cart == "old");
            }
        }
    }
}
