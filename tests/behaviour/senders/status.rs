//! Looking up a key's status.

use axum::{body::Body, middleware::map_request};
use support::calls::{DAY, claimed, id, until};
use tower_idempotency::{
    KeyStatus, Once, Outcome, StoredResponse,
    testing::{Fault, Faulty, Operation},
};

use super::{recipes::status::with_status, *};

#[tokio::test]
async fn the_layer_reports_each_state_of_a_key_and_changes_nothing() {
    let outcome = |head: &http::response::Parts| if head.status == 502 { Outcome::Interrupted } else { Outcome::Done };
    let layer = layer().outcome(outcome).scope(caller).response_limit(200);
    let shop = Shop::open(layer.clone()).await;
    let status = async |key| layer.status(&id(key)).await.unwrap();
    assert!(matches!(status("k").await, KeyStatus::Unknown));
    let first = tokio::spawn(shop.post(&[KEY, HOLD, ("x-status", "502")], ""));
    shop.runs.reach(1).await;
    assert!(matches!(status("k").await, KeyStatus::Running));
    shop.gate.notify_one();
    first.await.unwrap();
    assert!(matches!(status("k").await, KeyStatus::Interrupted));
    let second = shop.post(&[KEY], "").await;
    assert_eq!(json(&second)["attempt"], 2);
    let KeyStatus::Completed(stored) = status("k").await else { panic!("it is not completed") };
    assert_eq!((stored.status(), stored.body()), (second.status, &second.body));
    assert_eq!(stored.headers()[JSON.0], second.headers[JSON.0]);
    shop.post(&[(KEY.0, "large")], &"x".repeat(200)).await;
    assert!(matches!(status("large").await, KeyStatus::NotReplayable { status: StatusCode::CREATED }));
}

#[tokio::test]
async fn once_reports_a_typed_result() {
    let once = Once::from(layer());
    assert_eq!(once.status::<u64>(&id("k")).await.unwrap(), KeyStatus::Unknown);
    for (result, status) in [(Err(()), KeyStatus::Interrupted), (Ok(7_u64), KeyStatus::Completed(7_u64))] {
        let _ = once.key("tenant", "k").input("chairs").run(async move |_| result).await;
        assert_eq!(once.status(&id("k")).await.unwrap(), status);
    }
    assert!(once.status::<String>(&id("k")).await.unwrap_err().is_rejected());
}

#[tokio::test]
async fn a_record_that_cannot_be_read_is_an_error_and_never_unknown() {
    let store = Arc::new(Faulty::new(tower_idempotency::MemoryStore::new()));
    let sealed = StoredResponse::sealed(StatusCode::OK, b"ciphertext");
    let _ = store.complete(&id("k"), claimed(&store, "k").await, &sealed, DAY).await.unwrap();
    assert!(layer_on(&store).status(&id("k")).await.unwrap_err().is_damaged());
    store.fail_all(Operation::Lookup, Fault::BeforeEffect);
    assert!(layer_on(&store).status(&id("k")).await.unwrap_err().is_unavailable());
}

#[tokio::test]
async fn slow_work_gets_202_and_only_its_caller_can_fetch_the_response() {
    let authenticate = map_request(async |request: Request<Body>| {
        let (mut head, body) = request.into_parts();
        head.extensions.insert(caller(&head).unwrap());
        Request::from_parts(head, body)
    });
    let shop = Shop::with(|routes| with_status(routes, layer(), Duration::from_millis(20)).layer(authenticate)).await;
    let accepted = shop.post(&[KEY, HOLD], "").await;
    assert_eq!(accepted.status, 202);
    let ask =
        |caller| shop.send("GET", accepted.headers["location"].to_str().unwrap(), &[KEY, ("x-caller", caller)], "");
    shop.runs.reach(1).await;
    assert_eq!(ask("tenant").await.status, 202);
    shop.gate.notify_one();
    let done = until("the response", || async { Some(ask("tenant").await).filter(|it| it.status != 202) }).await;
    assert!(done.status == 201 && json(&done)["run"] == 1 && done.headers["cache-control"] == "no-store", "{done:?}");
    assert_eq!(ask("another").await.text(), "resend with the same key");
}
