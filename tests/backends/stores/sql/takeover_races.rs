//! Two instances take over one record at the same time.

use std::time::Duration;

use support::{
    calls::{LONG, claim, claimed, id, until},
    sql::Home,
};
use tower_idempotency::store::{Claimed, Fenced, Lease};

#[tokio::test]
async fn a_takeover_that_loses_its_race_returns_the_record_of_the_winner() {
    for home in Home::servers().await {
        let stores = [home.store(1).await, home.store(1).await];
        for key in (0..60).map(|key| key.to_string()) {
            let old = claimed(&stores[0], &key).await;
            let ended = Lease { term: Duration::ZERO, ..LONG };
            assert_eq!(stores[0].renew(&id(&key), old, ended, None).await.unwrap(), Fenced::Applied);
            let [one, other] = stores.each_ref().map(async |store| {
                let claim = claim().replacing(old);
                // On a busy machine, the winner may hold its lock for longer than the loser waits.
                match until("the record is unlocked", async || store.claim(&id(&key), &claim).await.ok()).await {
                    Claimed::Acquired { .. } => claim.token,
                    Claimed::Existing(record) => record.token,
                }
            });
            let owners = tokio::join!(one, other);
            assert!(owners.0 == owners.1 && owners.0 != old, "key {key}: {owners:?} after {old:?}");
        }
    }
}
