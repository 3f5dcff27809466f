//! The recipe for AWS Lambda keeps the options of its user.

use support::calls::id;
use tower_idempotency::{Fingerprinter, store::State};

use super::{lambda::lambda_layer, *};

const TIMEOUT: Duration = Duration::from_secs(600);

async fn function(store: &Fresh, options: fn(IdempotencyLayer<Fresh>) -> IdempotencyLayer<Fresh>) -> EchoShop {
    let options = |layer| options(layer).scope(caller).store_timeout(TIMEOUT / 10);
    EchoShop::with(|routes| routes.route_layer(lambda_layer(store.clone(), TIMEOUT, options))).await
}

#[tokio::test]
async fn a_header_of_the_users_fingerprint_is_compared_on_lambda() {
    let shop =
        function(&fresh_store(), |layer| layer.fingerprint(Fingerprinter::new().header("dry-run".parse().unwrap())))
            .await;
    assert_eq!(shop.post(&[KEY, ("dry-run", "true")], "").await.status, 201);
    assert!(shop.post(&[KEY, ("dry-run", "true")], "").await.is_replay());
    assert_eq!(shop.post(&[KEY], "").await.status, 400);
}

#[tokio::test]
async fn without_a_fingerprint_of_the_user_the_keys_of_the_earlier_recipe_still_match() {
    let store = fresh_store();
    let earlier = EchoShop::open(layer_on(&store).scope(caller).fingerprint(Fingerprinter::new())).await;
    earlier.send("POST", "/pay?a=1&b=2", &[KEY], "").await;
    assert!(function(&store, |layer| layer).await.send("POST", "/pay?b=2&a=1", &[KEY], "").await.is_replay());
}

#[tokio::test]
async fn a_longer_lease_of_the_user_is_kept() {
    let store = fresh_store();
    let shop = function(&store, |layer| layer.lease(10 * TIMEOUT)).await;
    tokio::spawn(shop.post(&[KEY, HOLD], ""));
    shop.runs.reach(1).await;
    let state = store.lookup(&id(KEY.1)).await.unwrap().unwrap().state;
    assert!(matches!(state, State::InFlight { lease_left } if lease_left > 5 * TIMEOUT), "{state:?}");
}
