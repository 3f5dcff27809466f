//! On each store, a listing returns each record of its scope once, in pages of bounded size.

use futures_util::future::join_all;
use support::{
    calls::{claim, claimed},
    fresh::{Fresh, KINDS},
};
use tower_idempotency::{
    IdempotencyKey, Store,
    store::{Claimed, Filter, Inspect, RecordId},
};

async fn sorted_keys(store: &Fresh, filter: &Filter, limit: usize) -> Vec<String> {
    let mut listed = Vec::new();
    let mut after = None;
    for _ in 0..1000 {
        let page = store.list(filter, after.as_ref(), limit).await.unwrap();
        listed.extend(page.records.iter().map(|record| record.key.as_str().to_owned()));
        after = page.next;
        if after.is_none() {
            listed.sort();
            return listed;
        }
    }
    panic!("the listing does not end");
}

#[tokio::test]
async fn a_listing_returns_each_record_of_its_scope_once_and_no_other() {
    // SQL stores save only a digest of the long scope. It sorts between the others, and no later filter can compare it.
    let scopes = ["0".to_owned(), "x".repeat(600), "a".to_owned()];
    let keys = |scope: &str| Vec::from_iter((0..5).map(|number| format!("{number}{}", &scope[..1])));
    for kind in KINDS {
        let store = Fresh::of(kind);
        let mut all = Vec::new();
        for scope in &scopes {
            for key in keys(scope) {
                let id = RecordId::new(scope.as_str().into(), IdempotencyKey::new(&key).unwrap());
                let _: Claimed = store.claim(&id, &claim()).await.unwrap();
                all.push(key);
            }
        }
        all.sort();
        let scoped = scopes.iter().map(|scope| (Filter::new().scope(scope.as_str().into()), keys(scope)));
        // The pages of Redis also cover the keys of other tests.
        let limit = if *kind == "redis" { 500 } else { 2 };
        for (filter, expected) in scoped.chain([(Filter::new(), all)]) {
            let mut listed = sorted_keys(&store, &filter, limit).await;
            // Redis may repeat a key while its table shrinks.
            listed.dedup_by(|one, other| *kind == "redis" && one == other);
            assert_eq!(listed, expected, "{kind}");
        }
    }
}

#[tokio::test]
async fn a_page_from_a_database_is_bounded_whatever_limit_is_asked_for() {
    // The SQL stores share this limit. For Redis, a count of 500 is only a hint.
    for (kind, most) in [("sqlite", 5000), ("redis", 600)].into_iter().filter(|(kind, _)| KINDS.contains(kind)) {
        let store = Fresh::of(kind);
        join_all((0..=most).map(async |key| claimed(&store, &key.to_string()).await)).await;
        let page = store.list(&Filter::new(), None, usize::MAX).await.unwrap();
        assert!(page.records.len() <= most && page.next.is_some(), "{kind}: {} records", page.records.len());
    }
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn the_indexed_listing_reaches_each_marked_record_and_no_other() {
    for kind in support::fresh::sql_kinds() {
        let store = Fresh::of(kind);
        // A record is marked if it is due for the purge in 61 to 68 years.
        for years in [1, 62, 63, 64, 65, 66, 80] {
            let mut claim = claim();
            claim.lease.unsettled = years * 365 * support::calls::DAY;
            let _: Claimed = store.claim(&support::calls::id(&years.to_string()), &claim).await.unwrap();
        }
        // A lifetime of 100 years means "until the work is finished", and a renewal with it sets the mark.
        for years in [99, 100] {
            let key = years.to_string();
            let mut lease = support::calls::LONG;
            lease.unsettled = years * 365 * support::calls::DAY;
            let _ = store.renew(&support::calls::id(&key), claimed(&store, &key).await, lease, None).await.unwrap();
        }
        let mut listed = sorted_keys(&store, &tower_idempotency::listing::marked(Filter::new()), 2).await;
        // A page begins with the last record of the page before.
        listed.dedup();
        assert_eq!(listed, ["100", "62", "63", "64", "65", "66"], "{kind}");
    }
}
