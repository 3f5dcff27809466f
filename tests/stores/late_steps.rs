//! A write of steps that arrives late erases no newer step, on each store.

use std::time::Duration;

use http::Response;
use tower_idempotency::{
    Store, StoredResponse,
    store::{Claimed, Fenced, Lease, State},
};

use crate::support::{
    calls::{LONG, answer, claim, claimed, id},
    fresh::Fresh,
};

/// Steps in their stored form, which releases share.
fn steps(version: u32) -> StoredResponse {
    let response = Response::builder().header("steps-version", format!("{version:010}"));
    StoredResponse::of(&response.body(format!("\"step {version}\"").into()).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn older_steps_renew_the_lease_but_replace_nothing() {
    for kind in ["memory", "wrapped", "postgres", "mysql", "sqlite", "redis"] {
        let Some(store) = Fresh::of(kind) else { continue };
        let (id, ended) = (id("k"), Lease { term: Duration::ZERO, ..LONG });
        let write = async |token, lease, steps: StoredResponse| {
            assert_eq!(store.renew(&id, token, lease, Some(&steps)).await.unwrap(), Fenced::Applied, "{kind}");
            store.lookup(&id).await.unwrap().unwrap()
        };
        let first = claimed(&store, "k").await;
        assert_eq!(write(first, LONG, steps(9)).await.steps, Some(steps(9)), "{kind}");
        assert_eq!(write(first, ended, steps(70_000)).await.steps, Some(steps(70_000)), "{kind}");
        let record = write(first, LONG, steps(9)).await;
        assert!(matches!(record.state, State::InFlight { .. }), "{kind}");
        assert_eq!(record.steps, Some(steps(70_000)), "{kind}");

        write(first, ended, steps(9)).await;
        let second = claim().replacing(first);
        assert!(matches!(store.claim(&id, &second).await.unwrap(), Claimed::Acquired { attempt: 2 }));
        assert_eq!(write(second.token, LONG, steps(10)).await.steps, Some(steps(70_000)), "{kind}");
        assert_eq!(write(second.token, LONG, answer("no version")).await.steps, Some(answer("no version")), "{kind}");
        assert_eq!(write(second.token, LONG, steps(8)).await.steps, Some(steps(8)), "{kind}");

        let expired = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };
        let _ = store.renew(&id, second.token, expired, None).await.unwrap();
        assert_eq!(write(claimed(&store, "k").await, LONG, steps(1)).await.steps, Some(steps(1)), "{kind}");
    }
}
