//! Measures the memory that a record uses in a `MemoryStore`, and checks that this memory is freed.

use std::time::Duration;

use tower_idempotency::{
    Fingerprint, IdempotencyKey, MemoryStore, Scope, Store, StoredResponse,
    store::{Claim, Claimed, Fenced, Filter, Inspect, Lease, RecordId, Token},
};

use crate::{HEAP, alone, held};

const RECORDS: usize = 100_000;
const LEASE: Lease = Lease { term: Duration::from_secs(30), unsettled: Duration::from_secs(60) };
const RETENTION: Duration = Duration::from_secs(3600);

fn id(scope: &Scope, number: usize) -> RecordId {
    let key = format!("{number:036}");
    RecordId::new(scope.clone(), IdempotencyKey::new(&key).unwrap())
}

/// Claims as attempt 1 and completes with a response of its own, as the layer does.
async fn settle(store: &MemoryStore, id: &RecordId) -> usize {
    let claim = Claim::new(Token::random(), Fingerprint::from_bytes([1; 32]), LEASE);
    assert!(matches!(store.claim(id, &claim).await.unwrap(), Claimed::Acquired { attempt: 1 }));
    let response = StoredResponse::of(&http::Response::new(vec![b'x'; 200].into()));
    assert_eq!(store.complete(id, claim.token, &response, RETENTION).await.unwrap(), Fenced::Applied);
    response.as_encoded().len()
}

#[tokio::test(start_paused = true)]
async fn a_record_takes_at_most_256_bytes_of_overhead_and_gives_them_back() {
    alone();
    let scope = Scope::new("tenant");
    for own_scopes in [false, true] {
        let store = MemoryStore::new();
        let before = held();
        let (mut content, mut most) = (0, 0);
        for number in 0..RECORDS {
            let scope = if own_scopes { Scope::new(format!("tenant-{number:08}")) } else { scope.clone() };
            let id = id(&scope, number);
            content += 36 + settle(&store, &id).await + if own_scopes { scope.as_str().len() } else { 0 };
            // The overhead holds at every fill level, not only at the end.
            if number >= 20_000 && number.is_multiple_of(1000) {
                let overhead = held().saturating_sub(before + content) / (number + 1);
                most = most.max(overhead);
            }
        }
        let full = held().saturating_sub(before);
        println!("overhead: {} bytes a record, {most} at most", (full - content) / RECORDS);
        assert!(most <= MemoryStore::RECORD_OVERHEAD, "{most} bytes of overhead a record");

        tokio::time::advance(RETENTION).await;
        let mut activity = 0;
        if own_scopes {
            assert_eq!(store.purge(usize::MAX).await.unwrap(), RECORDS);
        } else {
            // Nobody purges: claims alone give the memory back, of keys that are released again.
            while !store.is_empty() && activity < RECORDS {
                let (id, token) = (id(&scope, RECORDS + activity), Token::random());
                let claim = Claim::new(token, Fingerprint::from_bytes([1; 32]), LEASE);
                assert!(matches!(store.claim(&id, &claim).await.unwrap(), Claimed::Acquired { attempt: 1 }));
                assert_eq!(store.release(&id, token).await.unwrap(), Fenced::Applied);
                activity += 1;
            }
        }
        let left = held().saturating_sub(before);
        println!("left after {activity} claims: {left} of {full} bytes");
        assert!(store.is_empty() && store.bytes() == 0, "{store:?}");
        assert!(left * 10 < full, "{left} of {full} bytes are left");
        // Each shard keeps small tables, but nothing that grows with the number of records.
        assert!(left < 2 * RECORDS, "{left} bytes are left");
    }
}

#[tokio::test(start_paused = true)]
async fn the_heap_stays_within_the_counted_bytes_while_a_burst_expires() {
    alone();
    let (scope, store) = (Scope::new("tenant"), MemoryStore::new());
    let (before, pause) = (held(), RETENTION / RECORDS as u32 / 2);
    for number in 0..RECORDS {
        settle(&store, &id(&scope, number)).await;
        tokio::time::advance(pause).await;
    }
    tokio::time::advance(RETENTION / 2).await;
    while store.len() > RECORDS / 20 {
        tokio::time::advance(pause * 1000).await;
        store.purge(usize::MAX).await.unwrap();
        let used = held().saturating_sub(before);
        assert!(used <= store.bytes(), "{} records take {used} bytes, and count as {}", store.len(), store.bytes());
    }
}

/// The allocated bytes stand for the work: a page that read its whole shard would also collect that shard's records.
#[tokio::test(start_paused = true)]
async fn a_listing_of_ten_times_the_records_allocates_ten_times_as_much_and_keeps_nothing() {
    alone();
    let scope = Scope::new("tenant");
    let mut allocated = Vec::new();
    for records in [RECORDS / 40, RECORDS / 4] {
        let store = MemoryStore::new();
        for number in 0..records {
            settle(&store, &id(&scope, number)).await;
            // The first read of a response allocates its reference count.
            store.lookup(&id(&scope, number)).await.unwrap();
        }
        let held_before = held();
        let allocated_before = HEAP.stats().bytes_allocated;
        assert_eq!(count_in_small_pages(&store).await, records);
        allocated.push(HEAP.stats().bytes_allocated - allocated_before);
        assert!(held() <= held_before + records, "the listing has kept {} bytes", held() - held_before);
    }
    assert!(allocated[1] <= 12 * allocated[0], "{allocated:?} bytes");
}

async fn count_in_small_pages(store: &MemoryStore) -> usize {
    let mut count = 0;
    let mut after = None;
    loop {
        let page = store.list(&Filter::new(), after.as_ref(), 4).await.unwrap();
        count += page.records.len();
        after = page.next;
        if after.is_none() {
            return count;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn forgotten_records_hold_no_memory_until_they_would_have_expired() {
    alone();
    let scope = Scope::new("tenant");
    let store = MemoryStore::new();
    let before = held();
    for number in 0..RECORDS {
        let id = id(&scope, number);
        settle(&store, &id).await;
        // One in a thousand stays, and has to expire in spite of the clean-ups.
        if !number.is_multiple_of(1000) {
            let token = store.lookup(&id).await.unwrap().unwrap().token;
            assert_eq!(store.forget(&id, token).await.unwrap(), Fenced::Applied);
        }
    }
    let left = held().saturating_sub(before);
    assert!(left < 4 * RECORDS, "{left} bytes are left");
    tokio::time::advance(RETENTION).await;
    assert_eq!(store.purge(usize::MAX).await.unwrap(), RECORDS / 1000);
}

#[tokio::test(start_paused = true)]
async fn released_records_hold_no_memory_until_they_would_have_expired() {
    const CLAIMS: usize = RECORDS / 4;
    alone();
    let scope = Scope::new("tenant");
    let claim = Claim::new(Token::random(), Fingerprint::from_bytes([1; 32]), LEASE);
    let store = MemoryStore::new();
    let before = held();
    for number in 0..CLAIMS {
        let _ = store.claim(&id(&scope, number), &claim).await.unwrap();
    }
    for number in 0..CLAIMS {
        assert_eq!(store.release(&id(&scope, number), claim.token).await.unwrap(), Fenced::Applied);
    }
    assert_eq!(store.purge(usize::MAX).await.unwrap(), 0);
    let left = held().saturating_sub(before);
    assert!(left < 8 * CLAIMS, "{left} bytes are left");
}
