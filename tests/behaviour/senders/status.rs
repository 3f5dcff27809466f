//! Looking up a key's status.

use support::calls::{DAY, claimed, id};
use tower_idempotency::{
    KeyStatus, Once, Outcome, StoredResponse,
    testing::{Fault, Faulty, Operation},
};

use super::*;

#[tokio::test]
async fn the_layer_reports_each_state_of_a_key_and_changes_nothing() {
    let outcome = |head: &http::response::Parts| if head.status == 502 { Outcome::Interrupted } else { Outcome::Done };
    let layer = layer().outcome(outcome).scope(caller).response_limit(200);
    let shop = EchoShop::open(layer.clone()).await;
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
