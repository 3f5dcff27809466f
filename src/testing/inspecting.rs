//! Conformance cases for listing and counting [records](../../ARCHITECTURE.md#glossary) with [`Inspect`].
//!
//! The recovery scan and an operator's commands find records through these listings. The store may also hold the
//! records of other cases or of an application, so a case checks only the records in its own scopes. Each public
//! function is a case that [`inspect_tests!`](crate::inspect_tests) runs.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use http::{Response, StatusCode};
use tokio::time::{Instant, sleep};

use super::support::{
    assert_acquired_as_attempt,
    concurrency::await_all,
    holder::Holder,
    record_id,
    timing::{CLOCK_TOLERANCE, ENDED_LEASE, LONG_LEASE, RETENTION, growing_lifetimes},
    unique_text,
};
use crate::{
    key::Scope,
    response::StoredResponse,
    store::{Cursor, Fenced, Filter, Inspect, Lease, Phase, RecordId, Stats, Summary},
};

/// The page size of the listings that do not need especially small pages.
const PAGE_SIZE: usize = 100;

/// Concurrent writes do not disturb a listing.
pub async fn a_list_has_each_record_once_while_others_write(store: &dyn Inspect) {
    const RECORDS: usize = 2000;
    const SCOPES: usize = 7;
    const CONCURRENT_CLAIMS: usize = 500;

    let prefix = unique_text();
    let ids: Vec<_> = (0..RECORDS)
        .map(|number| record_id(format!("{prefix}{}", number % SCOPES), &format!("key {number}")))
        .collect();
    for batch in ids.chunks(CONCURRENT_CLAIMS) {
        let claims = batch.iter().map(|id| create_record(store, id.clone(), LONG_LEASE)).collect();
        await_all(claims).await;
    }

    let times_listed = count_listed_while_writing(store).await;
    for id in &ids {
        assert_eq!(times_listed.get(id), Some(&1), "{} {}", id.scope().as_str(), id.key().as_str());
    }
}

/// Lists the whole store, and writes other records between the pages. Returns how often each record was listed.
async fn count_listed_while_writing(store: &dyn Inspect) -> HashMap<RecordId, usize> {
    let mut times_listed = HashMap::new();
    let filter = Filter::new();
    let mut cursor = None;
    loop {
        let page = store.list(&filter, cursor.as_ref(), PAGE_SIZE).await.expect("list");
        for record in page.records {
            // A SQL store lists a record without its scope if that is long. Another case or an application may have
            // created such a record.
            if let Some(scope) = record.scope {
                *times_listed.entry(RecordId::new(scope, record.key)).or_default() += 1;
            }
        }

        cursor = page.next;
        if cursor.is_none() {
            return times_listed;
        }

        // These records have random IDs, so some come before the cursor, and some after it.
        Holder::claim_new(store, LONG_LEASE).await;
        let released = Holder::claim_new(store, LONG_LEASE).await;
        assert_eq!(released.release().await, Fenced::Applied);
    }
}

/// A summary agrees with `lookup`.
pub async fn a_list_tells_what_became_of_each_record(store: &dyn Inspect) {
    let scope = unique_text();
    let start = Instant::now();
    create_record_in_each_state(store, &scope).await;

    // The expired record must not appear.
    let small_page_size = 2;
    let summaries = list_all(store, &in_scope(&scope), small_page_size).await;
    let by_key: BTreeMap<_, _> = summaries.iter().map(|summary| (summary.key.as_str(), summary)).collect();
    assert_eq!(by_key.keys().copied().collect::<Vec<_>>(), ["abandoned", "completed", "in flight"]);

    // No record is older than this case, however slow the store's calls were.
    let max_age = start.elapsed() + Duration::from_secs(100);
    assert_in_flight_summary(by_key["in flight"], &scope, max_age);
    assert_abandoned_summary(by_key["abandoned"], max_age);
    assert_completed_summary(by_key["completed"]);
    for summary in by_key.values() {
        assert!(summary.age.unwrap_or_default() < max_age, "{summary:?}");
    }

    let filters = [
        (in_scope(&scope).in_flight(), "in flight"),
        (in_scope(&scope).abandoned(), "abandoned"),
        (in_scope(&scope).completed(), "completed"),
    ];
    for (filter, expected_key) in filters {
        let found = list_all(store, &filter, PAGE_SIZE).await;
        assert_eq!(keys_of(&found), [expected_key]);
    }

    let older_than_an_hour = in_scope(&scope).older_than(Duration::from_secs(3600));
    assert_eq!(list_all(store, &older_than_an_hour, PAGE_SIZE).await, []);
}

/// Creates four records whose keys name their states: "in flight", "abandoned", "completed" and "expired".
async fn create_record_in_each_state(store: &dyn Inspect, scope: &str) {
    create_record(store, record_id(scope, "in flight"), LONG_LEASE).await;

    let abandoned = create_record(store, record_id(scope, "abandoned"), ENDED_LEASE).await;
    assert_acquired_as_attempt(abandoned.successor(ENDED_LEASE).claim().await, 2);

    let completed = create_record(store, record_id(scope, "completed"), LONG_LEASE).await;
    assert_eq!(completed.complete(&created_response(), RETENTION).await, Fenced::Applied);

    let expired = create_record(store, record_id(scope, "expired"), LONG_LEASE).await;
    assert_eq!(expired.complete(&created_response(), Duration::from_millis(1)).await, Fenced::Applied);
    expired.wait_until_expired().await;
}

/// Checks the summary of a first attempt that has claimed a long lease less than `max_age` ago.
fn assert_in_flight_summary(summary: &Summary, scope: &str, max_age: Duration) {
    let Phase::InFlight { lease_left } = summary.phase else {
        panic!("not in flight: {summary:?}");
    };
    assert_counts_down_from(LONG_LEASE.term, lease_left, max_age);
    assert_counts_down_from(LONG_LEASE.term + LONG_LEASE.unsettled, summary.expires_in, max_age);

    let listed_scope = summary.scope.as_ref().map(Scope::as_str);
    assert_eq!((summary.attempt, listed_scope), (1, Some(scope)));
}

/// Checks the summary of a second attempt whose lease has ended less than `max_age` ago.
fn assert_abandoned_summary(summary: &Summary, max_age: Duration) {
    let Phase::Abandoned { since } = summary.phase else {
        panic!("not abandoned: {summary:?}");
    };
    assert!(since < max_age, "abandoned for {since:?}");
    assert_counts_down_from(ENDED_LEASE.unsettled, summary.expires_in, max_age);
    assert_eq!(summary.attempt, 2);
}

/// Checks the summary of a record that was completed with the [`created_response`].
fn assert_completed_summary(summary: &Summary) {
    let Phase::Completed { status, bytes } = summary.phase else {
        panic!("not completed: {summary:?}");
    };
    assert_eq!(status, StatusCode::CREATED);
    assert!(is_plausible_response_size(bytes), "{bytes:?}");
}

/// Checks that `remaining` is what is left of the duration `initial` after less than `max_age`.
#[track_caller]
fn assert_counts_down_from(initial: Duration, remaining: Duration, max_age: Duration) {
    assert!(remaining <= initial && remaining + max_age > initial, "{remaining:?} is not {initial:?}");
}

/// `Filter::scope` compares scopes byte for byte.
pub async fn a_list_of_one_scope_has_its_records_and_no_others(store: &dyn Inspect) {
    // A store may read these characters as wildcards, separators or escapes, and then match another scope of the list.
    let suffixes = ["", "*", "?", "[a]", "\\", "\\0", "\0", ":", "%3A", "{a}", "é", "e", "a b", "'"];
    let prefix = unique_text();
    let scopes = suffixes.map(|suffix| format!("{prefix}{suffix}"));
    for scope in &scopes {
        for key in ["1", "2:", "%3A *", "~"] {
            create_record(store, record_id(scope.as_str(), key), LONG_LEASE).await;
        }
    }

    // A scope has more records than the page size, so the filter is also checked together with a cursor.
    let small_page_size = 3;
    for scope in &scopes {
        let found = list_all(store, &in_scope(scope), small_page_size).await;

        let mut keys = keys_of(&found);
        keys.sort_unstable();
        assert_eq!(keys, ["%3A *", "1", "2:", "~"], "{scope:?}");

        let expected_scope = Some(Scope::new(scope.as_str()));
        assert!(found.iter().all(|summary| summary.scope == expected_scope), "{found:?}");
    }
}

/// `list` rejects a foreign cursor.
pub async fn a_cursor_of_another_store_is_refused(store: &dyn Inspect) {
    let foreign_cursor = Cursor::new("nonsense");
    let result = store.list(&Filter::new(), Some(&foreign_cursor), 10).await;
    assert!(result.as_ref().is_err_and(|error| error.is_rejected()), "{result:?}");
}

/// [`Stats::of`] agrees with the lists.
pub async fn counts_tell_how_many_there_are_and_which_is_the_oldest(store: &dyn Inspect) {
    let mut age_gaps = growing_lifetimes().map(|lifetime| lifetime / 2).peekable();
    while let Some(age_gap) = age_gaps.next() {
        let scope = unique_text();
        create_records_of_two_ages(store, &scope, age_gap).await;

        let (stats, listing_time) = time_stats(store, &scope).await;
        assert_eq!((stats.in_flight, stats.abandoned, stats.completed, stats.unreadable), (2, 3, 1, 0));
        assert!(is_plausible_response_size(stats.response_bytes), "{stats:?}");

        // Pages and the nodes of a cluster are read one after the other, so an age can be off by the listing's time. If
        // that exceeds the gap, a wrong store could name the oldest record by chance, and a correct one could miss it.
        let is_conclusive = listing_time + CLOCK_TOLERANCE <= age_gap;
        let is_last_try = age_gaps.peek().is_none();
        if is_conclusive || is_last_try {
            let oldest_abandoned = stats.oldest_abandoned.as_ref().map(|summary| summary.key.as_str());
            assert_eq!(oldest_abandoned, Some("d"), "{stats:?}");

            // A store does not have to save when a record was created, so it may not know the oldest one in flight.
            let oldest_in_flight = stats.oldest_in_flight.as_ref().map(|summary| summary.key.as_str());
            assert!(oldest_in_flight.is_none_or(|key| key == "a"), "{stats:?}");
            return;
        }
    }
}

/// Creates two records in flight, three abandoned ones and a completed one.
///
/// The record "a" in flight and the abandoned record "d" are older than the others by `age_gap`.
async fn create_records_of_two_ages(store: &dyn Inspect, scope: &str, age_gap: Duration) {
    create_record(store, record_id(scope, "a"), LONG_LEASE).await;
    create_record(store, record_id(scope, "d"), ENDED_LEASE).await;

    sleep(age_gap).await;

    create_record(store, record_id(scope, "b"), LONG_LEASE).await;
    create_record(store, record_id(scope, "c"), ENDED_LEASE).await;
    create_record(store, record_id(scope, "e"), ENDED_LEASE).await;
    let completed = create_record(store, record_id(scope, "f"), LONG_LEASE).await;
    assert_eq!(completed.complete(&created_response(), RETENTION).await, Fenced::Applied);
}

/// Returns the statistics of a scope, and how long their listing took.
async fn time_stats(store: &dyn Inspect, scope: &str) -> (Stats, Duration) {
    // Both clocks count, because `Stats::of` reads the real clock even if Tokio's is paused.
    let tokio_start = Instant::now();
    let real_start = std::time::Instant::now();
    let stats = Stats::of(store, &in_scope(scope)).await.expect("list");
    let listing_time = tokio_start.elapsed().max(real_start.elapsed());
    (stats, listing_time)
}

/// Claims the absent record `id`, and returns its owner.
async fn create_record(store: &dyn Inspect, id: RecordId, lease: Lease) -> Holder<'_> {
    let holder = Holder::with_id(store, id, lease);
    assert_acquired_as_attempt(holder.claim().await, 1);
    holder
}

/// Returns every record that matches the filter, from pages of about `page_size` records.
async fn list_all(store: &dyn Inspect, filter: &Filter, page_size: usize) -> Vec<Summary> {
    let mut found = Vec::new();
    let mut cursor = None;
    loop {
        let page = store.list(filter, cursor.as_ref(), page_size).await.expect("list");
        found.extend(page.records);

        let Some(next) = page.next else {
            return found;
        };
        // A cursor has to survive the conversion to text and back, as in a link to the next page.
        cursor = Some(Cursor::new(next.as_str()));
    }
}

fn in_scope(scope: &str) -> Filter {
    Filter::new().scope(Scope::new(scope))
}

fn keys_of(summaries: &[Summary]) -> Vec<&str> {
    summaries.iter().map(|summary| summary.key.as_str()).collect()
}

/// Returns the 201 response with which these cases complete their records.
fn created_response() -> StoredResponse {
    let mut response = Response::new("made".into());
    *response.status_mut() = StatusCode::CREATED;
    StoredResponse::of(&response)
}

/// Returns whether a store may report this size for the [`created_response`].
///
/// A store need not report a size, and a wrapper may store more bytes than the response has.
fn is_plausible_response_size(bytes: Option<u64>) -> bool {
    let encoded_size = created_response().as_encoded().len() as u64;
    bytes.is_none_or(|bytes| bytes >= encoded_size)
}
