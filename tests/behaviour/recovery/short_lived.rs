//! A `Once` for each job, or a layer for each request, leaves no background work behind, but still purges.

use std::sync::atomic::Ordering::SeqCst;

use futures_util::future::join_all;
use support::{calls::claim, map_store::MapStore};
use tokio::runtime::Handle;
use tower_idempotency::{
    Purge,
    store::{Claim, Claimed, Lease},
    testing::{Fault, Faulty, Operation},
};

use super::{app::*, paged::Paged};

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

async fn job(once: Once, key: String, time: Duration) {
    let work = async move |_| {
        sleep(time).await;
        Ok::<_, ()>(())
    };
    once.key("jobs", key).run(work).await.unwrap();
}

/// Lets each worker do one thing after another for this time.
async fn work_for(time: Duration, workers: usize, work: impl AsyncFn(String)) {
    let end = tokio::time::Instant::now() + time;
    join_all((0..workers).map(async |worker| {
        for number in (0..).take_while(|_| tokio::time::Instant::now() < end) {
            work(format!("{worker}-{number}")).await;
        }
    }))
    .await;
}

#[tokio::test(start_paused = true)]
async fn thousands_of_short_or_long_jobs_start_few_purges_and_scans_even_if_those_hang() {
    for (workers, time) in [(4, 10 * MILLISECOND), (200, SECOND)] {
        let faulty = Arc::new(Faulty::new(MemoryStore::new()));
        faulty.fail_all(Operation::Purge, Fault::DelayBefore(MINUTE / 2));
        let store = Arc::new(Paged::new(Arc::clone(&faulty), 100_000));
        work_for(10 * SECOND, workers, async |key| job(Once::new(Arc::clone(&store)).recommended(), key, time).await)
            .await;
        sleep(MILLISECOND).await;
        let tasks = Handle::current().metrics().num_alive_tasks();
        let counts = [faulty.calls(Operation::Purge), store.pages.load(SeqCst), tasks];
        assert!(counts.iter().all(|count| (1..workers + 60).contains(count)), "{workers} workers: {counts:?}");
        sleep(HOUR).await;
        assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_for_each_request_starts_few_purges_and_scans() {
    let faulty = Arc::new(Faulty::new(MemoryStore::new()));
    let store = Arc::new(Paged::new(Arc::clone(&faulty), 100_000));
    faulty.fail_all(Operation::Claim, Fault::DelayBefore(10 * MILLISECOND));
    let request = async |key: String| assert_eq!(browse(&layer(Arc::clone(&store)).recommended(), &key).await, 200);
    work_for(10 * SECOND, 1, request).await;
    let counts = [faulty.calls(Operation::Purge), store.pages.load(SeqCst)];
    assert!(counts.iter().all(|count| (1..60).contains(count)), "{counts:?}");
}

async fn with_expired_records(records: usize) -> Arc<MapStore> {
    let store = MapStore::new(None);
    let lease = Lease { term: Duration::ZERO, unsettled: Duration::ZERO };
    for key in 0..records {
        let claim = Claim::new(claim().token, claim().fingerprint, lease);
        let _: Claimed = store.claim(&id(&key.to_string()), &claim).await.unwrap();
    }
    store
}

#[tokio::test(start_paused = true)]
async fn short_jobs_alone_remove_a_backlog_of_expired_records_at_once() {
    let other = Arc::new(MemoryStore::new());
    work_for(SECOND, 1, async |key| job(Once::new(Arc::clone(&other)), key, 10 * MILLISECOND).await).await;
    let store = with_expired_records(4500).await;
    work_for(6 * SECOND, 1, async |key| job(Once::new(Arc::clone(&store)), key, 10 * MILLISECOND).await).await;
    assert_eq!(store.purge(1000).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_visits_many_stores_in_the_same_order_purges_each_of_them() {
    let stores = [(); 8].map(|()| Arc::new(Faulty::new(MemoryStore::new())));
    for visit in 0..500 {
        for store in &stores {
            job(Once::new(Arc::clone(store)), visit.to_string(), 10 * MILLISECOND).await;
        }
        sleep(MINUTE / 2).await;
    }
    let purges = stores.map(|store| store.calls(Operation::Purge));
    assert!(purges.iter().all(|purges| *purges > 10), "{purges:?}");
}

#[tokio::test(start_paused = true)]
async fn an_explicit_purge_beside_short_jobs_removes_the_whole_backlog() {
    let store = with_expired_records(4500).await;
    let jobs = work_for(SECOND, 4, async |key| job(Once::new(Arc::clone(&store)), key, 10 * MILLISECOND).await);
    let purge = async {
        Purge::new(Arc::clone(&store)).batch(100).run().await.unwrap();
        assert_eq!(store.purge(1000).await.unwrap(), 0);
    };
    tokio::join!(jobs, purge);
}

#[tokio::test(start_paused = true)]
async fn a_lasting_layer_among_short_jobs_starts_its_scan_within_a_minute() {
    let store = Arc::new(MemoryStore::new());
    pay(&refunding(layer(Arc::clone(&store)).without_search(), "payments").0, "k").await;
    sleep(10 * MINUTE).await;
    let other = Arc::new(MemoryStore::new());
    let jobs = work_for(2 * MINUTE, 500, async |key| {
        job(Once::new(Arc::clone(&other)).recommended(), key, 20 * SECOND).await;
    });
    let lasting = async {
        sleep(MINUTE / 2).await;
        let (layer, refunds) = refunding(layer(store), "payments");
        browse(&layer, "first").await;
        sleep(MINUTE + SECOND).await;
        assert_eq!(refunds.total(), 1);
    };
    tokio::join!(jobs, lasting);
}

#[tokio::test(start_paused = true)]
async fn many_lasting_layers_all_start_at_once() {
    let store = Arc::new(Faulty::new(MemoryStore::new()));
    let layers = Vec::from_iter((0..100).map(|_| layer(Arc::clone(&store))));
    for layer in &layers {
        browse(layer, "k").await;
    }
    sleep(MILLISECOND).await;
    assert_eq!(store.calls(Operation::Purge), 100);
}
