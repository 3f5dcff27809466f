//! Conformance cases for listing and counting records.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use http::{Response, StatusCode};
use tokio::time::{Instant, sleep};

use super::support::*;
use crate::{
    key::Scope,
    response::StoredResponse,
    store::{Cursor, Fenced, Filter, Inspect, Lease, Phase, RecordId, Stats, Summary},
};

/// A lease that has already ended when the claim returns, and leaves an abandoned record.
const ENDED: Lease = Lease { term: Duration::ZERO, unsettled: LONG.unsettled };

/// `list`: a record that exists during the whole listing is returned exactly once, whatever is written in the meantime.
pub async fn a_list_has_each_record_once_while_others_write(store: &dyn Inspect) {
    let own = fresh();
    let ids: Vec<_> = (0..2000).map(|number| id(format!("{own}{}", number % 7), &format!("key {number}"))).collect();
    for some in ids.chunks(500) {
        together(some.iter().map(|id| claimed(store, id.clone(), LONG)).collect()).await;
    }
    let mut times: HashMap<RecordId, usize> = HashMap::new();
    let filter = Filter::new();
    let mut after = None;
    loop {
        let page = store.list(&filter, after.as_ref(), 100).await.expect("list");
        for record in page.records {
            // A SQL store lists no long scope, which another case or an application may have used.
            let Some(scope) = record.scope else { continue };
            *times.entry(RecordId::new(scope, record.key)).or_default() += 1;
        }
        after = page.next;
        if after.is_none() {
            break;
        }
        // Some of these are before the current position of the list, and some after it.
        for is_released in [false, true] {
            let holder = held(store, LONG).await;
            if is_released {
                assert_eq!(holder.release().await, Fenced::Applied);
            }
        }
    }
    for id in &ids {
        assert_eq!(times.get(id), Some(&1), "{} {}", id.scope().as_str(), id.key().as_str());
    }
}

/// `list`: a summary agrees with `lookup`, but has no response. The filter uses the same values.
pub async fn a_list_tells_what_became_of_each_record(store: &dyn Inspect) {
    let scope = fresh();
    let id = |key| id(scope.as_str(), key);
    let start = Instant::now();
    claimed(store, id("in flight"), LONG).await;
    let abandoned = claimed(store, id("abandoned"), ENDED).await;
    acquired(abandoned.successor(ENDED).claim().await, 2);
    for (key, retention) in [("completed", RETENTION), ("expired", Duration::from_millis(1))] {
        let holder = claimed(store, id(key), LONG).await;
        assert_eq!(holder.complete(&created(), retention).await, Fenced::Applied);
        if key == "expired" {
            holder.until_absent().await;
        }
    }

    let in_scope = || Filter::new().scope(Scope::new(scope.as_str()));
    let found = all(store, &in_scope(), 2).await;
    let found: BTreeMap<_, _> = found.into_iter().map(|record| (record.key.as_str().to_owned(), record)).collect();
    assert_eq!(found.keys().collect::<Vec<_>>(), ["abandoned", "completed", "in flight"]);
    let max_age = start.elapsed() + Duration::from_secs(100);
    let about = |shown: Duration, expected: Duration| {
        assert!(shown <= expected && shown + max_age > expected, "{shown:?} is not {expected:?}");
    };
    let record = &found["in flight"];
    let Phase::InFlight { lease_left } = record.phase else { panic!("not in flight: {record:?}") };
    about(lease_left, LONG.term);
    about(record.expires_in, LONG.term + LONG.unsettled);
    assert_eq!((record.attempt, record.scope.as_ref().map(Scope::as_str)), (1, Some(scope.as_str())));
    let record = &found["abandoned"];
    let Phase::Abandoned { since } = record.phase else { panic!("not abandoned: {record:?}") };
    assert!(since < max_age, "abandoned for {since:?}");
    about(record.expires_in, ENDED.unsettled);
    assert_eq!(record.attempt, 2);
    let record = &found["completed"];
    let Phase::Completed { status, bytes } = record.phase else { panic!("not completed: {record:?}") };
    assert_eq!(status, StatusCode::CREATED);
    // A wrapper may store more bytes.
    assert!(bytes.is_none_or(|bytes| bytes >= created().as_encoded().len() as u64), "{bytes:?}");
    for record in found.values() {
        assert!(record.age.unwrap_or_default() < max_age, "{record:?}");
    }

    for (filter, expected) in [
        (in_scope().in_flight(), "in flight"),
        (in_scope().abandoned(), "abandoned"),
        (in_scope().completed(), "completed"),
    ] {
        let found = all(store, &filter, 100).await;
        assert_eq!(found.iter().map(|record| record.key.as_str()).collect::<Vec<_>>(), [expected]);
    }
    assert_eq!(all(store, &in_scope().older_than(Duration::from_secs(3600)), 100).await, []);
}

/// `Filter::scope`: scopes are compared byte by byte, whatever patterns, separators and escapes the store uses.
pub async fn a_list_of_one_scope_has_its_records_and_no_others(store: &dyn Inspect) {
    let own = fresh();
    let scopes = ["", "*", "?", "[a]", "\\", "\\0", "\0", ":", "%3A", "{a}", "é", "e", "a b", "'"];
    let scopes = scopes.map(|scope| format!("{own}{scope}"));
    for scope in &scopes {
        for key in ["1", "2:", "%3A *", "~"] {
            claimed(store, id(scope.as_str(), key), LONG).await;
        }
    }
    for scope in &scopes {
        let found = all(store, &Filter::new().scope(Scope::new(scope.as_str())), 3).await;
        let mut keys: Vec<_> = found.iter().map(|record| record.key.as_str()).collect();
        keys.sort_unstable();
        assert_eq!(keys, ["%3A *", "1", "2:", "~"], "{scope:?}");
        assert!(found.iter().all(|record| record.scope == Some(Scope::new(scope.as_str()))), "{found:?}");
    }
}

/// `list`: a cursor that belongs to another store is rejected, and does not start a list at some random position.
pub async fn a_cursor_of_another_store_is_refused(store: &dyn Inspect) {
    let refused = store.list(&Filter::new(), Some(&Cursor::new("nonsense")), 10).await;
    assert!(refused.as_ref().is_err_and(|error| error.is_rejected()), "{refused:?}");
}

/// [`Stats::of`] agrees with the lists.
pub async fn counts_tell_how_many_there_are_and_which_is_the_oldest(store: &dyn Inspect) {
    let mut gaps = lifetimes().map(|lifetime| lifetime / 2).peekable();
    while let Some(gap) = gaps.next() {
        let (stats, listing_time) = stats_with_age_gap(store, gap).await;
        // Pages and the nodes of a cluster are read one after the other, so an age can be off by the listing's time.
        if listing_time + TOLERANCE <= gap || gaps.peek().is_none() {
            let key = |record: &Option<Summary>| record.as_ref().map(|record| record.key.as_str().to_owned());
            assert_eq!(key(&stats.oldest_abandoned).as_deref(), Some("d"), "{stats:?}");
            // A store does not have to save when a record was created.
            assert!(key(&stats.oldest_in_flight).is_none_or(|key| key == "a"), "{stats:?}");
            return;
        }
    }
}

/// Checks the counts of records of which "a" and "d" are older by `gap`. Also returns how long the listing took.
async fn stats_with_age_gap(store: &dyn Inspect, gap: Duration) -> (Stats, Duration) {
    let scope = fresh();
    let id = |key| id(scope.as_str(), key);
    claimed(store, id("a"), LONG).await;
    claimed(store, id("d"), ENDED).await;
    sleep(gap).await;
    for (key, lease) in [("b", LONG), ("c", ENDED), ("e", ENDED)] {
        claimed(store, id(key), lease).await;
    }
    assert_eq!(claimed(store, id("f"), LONG).await.complete(&created(), RETENTION).await, Fenced::Applied);
    let start = Instant::now();
    // `Stats::of` reads the real clock, even if Tokio's is paused.
    let real_start = std::time::Instant::now();
    let stats = Stats::of(store, &Filter::new().scope(Scope::new(scope.as_str()))).await.expect("list");
    let listing_time = start.elapsed().max(real_start.elapsed());
    assert_eq!((stats.in_flight, stats.abandoned, stats.completed, stats.unreadable), (2, 3, 1, 0));
    assert!(stats.response_bytes.is_none_or(|bytes| bytes >= created().as_encoded().len() as u64), "{stats:?}");
    (stats, listing_time)
}

/// Returns every record that matches the filter, in pages of about this size.
async fn all(store: &dyn Inspect, filter: &Filter, limit: usize) -> Vec<Summary> {
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let mut page = store.list(filter, after.as_ref(), limit).await.expect("list");
        found.append(&mut page.records);
        // Converted to text and back, like in the link to the next page.
        after = page.next.map(|next| Cursor::new(next.as_str()));
        if after.is_none() {
            return found;
        }
    }
}

fn created() -> StoredResponse {
    let mut response = Response::new("made".into());
    *response.status_mut() = StatusCode::CREATED;
    StoredResponse::of(&response)
}

async fn claimed(store: &dyn Inspect, id: RecordId, lease: Lease) -> Holder<'_> {
    let holder = Holder::of(store, id, lease);
    acquired(holder.claim().await, 1);
    holder
}
