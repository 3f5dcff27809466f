//! The scan finds a blocked plain key on each store, also among many completed records.

use support::{
    charges::{crash, pay, post_to},
    fresh::{Fresh, KINDS},
    log::Log,
};
use tower::Layer;

use super::app::*;

const SOON: Duration = Duration::from_millis(100);

fn recommended<S: Store>(store: S, lease: Duration) -> IdempotencyLayer<S> {
    layer(store).recommended().lease(lease)
}

/// Lets an instance die in the handler of the key `k`, before it has renewed the lease.
async fn crash_on(store: &(impl Store + Clone), lease: Duration) {
    let start = |link, charges| post_to(&pay(&charges, &recommended(link, lease).without_search()), &[], "{}");
    crash(store, start).await;
}

async fn await_report(log: &Log) {
    support::calls::until("the key is reported", || async { log.events("key_blocked", &[&id("k").key_hash()]).pop() })
        .await;
}

#[tokio::test]
async fn each_store_reports_a_blocked_key_and_shows_when_it_expires() {
    for kind in KINDS {
        let ((log, _guard), store) = (Log::start(), Fresh::of(kind));
        crash_on(&store, 2 * SOON).await;
        let _service = recommended(store.clone(), SOON).recover_after(SOON).layer(());
        await_report(&log).await;
        let record = support::calls::all_records(&store).await.remove(0);
        let expiry = tower_idempotency::listing::expiry_without_work(&record);
        assert!(expiry.abs_diff(7 * DAY) < 5 * MINUTE, "{kind}: {expiry:?}");
    }
}

#[cfg(feature = "postgres")]
mod on_postgres {
    use std::time::Instant;

    use support::{postgres::Server, sql::SqlPool};

    use super::*;
    use crate::recovery::paged::Paged;

    /// Adds completed records that have arrived evenly during the last day, and are listed before those of the tests.
    async fn fill(pool: &impl SqlPool, records: u32) {
        let insert = format!(
            "insert into idempotency_keys (scope, idempotency_key, status, attempt, token, request_hash,
                response_status, response_body, created_at, lease_until, expires_at, purge_at)
            select 'a-user/' || n % 10000, gen_random_uuid(), 'COMPLETED', 1, gen_random_uuid(), sha256(''), 201,
                repeat('x', 200)::bytea, at, at, at + interval '1 day', at + interval '1 day'
            from generate_series(1, {records}) n,
                lateral (select now() - interval '1 day' * (1 - n / {records}.0) as at) t;
            analyze idempotency_keys"
        );
        pool.run(&insert).await;
    }

    /// The pass over all records reads one page a minute, so it would take hours here.
    #[tokio::test]
    async fn a_crash_before_the_first_renewal_is_found_without_reading_all_records_and_also_by_later_instances() {
        let database = Server::shared().database().await;
        let pool = database.pool(2).await;
        pool.store().migrate().await.unwrap();
        fill(&pool, 5000).await;
        let store = Arc::new(pool.store());
        let start = || recommended(Paged::new(Arc::clone(&store), 50), SOON).recover_after(SOON).layer(());
        let crash_unmarked = async || {
            crash_on(&store, HOUR).await;
            let age = "update idempotency_keys set lease_until = now() - interval '1 minute' where scope = 'shop'";
            pool.run(age).await;
        };

        let (log, _guard) = Log::start();
        let running = start();
        crash_unmarked().await;
        await_report(&log).await;
        let marked = "select count(*) from idempotency_keys where purge_at > now() + interval '60 years'";
        support::calls::until("the key is marked", async || (pool.number(marked).await == 1).then_some(())).await;
        drop(running);
        pool.run("delete from idempotency_keys where scope = 'shop'").await;

        // No scan runs during this crash, or in the hour after it.
        let (log, _guard) = Log::start();
        crash_unmarked().await;
        pool.run("update idempotency_keys set purge_at = purge_at - interval '1 hour' where scope = 'shop'").await;
        let _restarted = start();
        await_report(&log).await;
    }

    /// A page of ten records stands for one of a thousand, so this table stands for two hours of 330 requests a second.
    #[tokio::test]
    async fn a_restart_finds_its_crash_before_it_has_read_the_traffic_of_the_last_two_hours() {
        let database = Server::shared().database().await;
        let pool = database.pool(2).await;
        pool.store().migrate().await.unwrap();
        fill(&pool, 24_000).await;
        pool.run("update idempotency_keys set purge_at = now() + interval '1 day' - (now() - created_at) / 12").await;
        let store = Arc::new(pool.store());
        crash_on(&store, HOUR).await;
        let age = "update idempotency_keys set lease_until = now() - interval '1 minute',
            purge_at = purge_at - interval '1 minute' where scope = 'shop'";
        pool.run(age).await;

        let (log, _guard) = Log::start();
        let mut paged = Paged::new(store, 10);
        paged.most_full_pages = 50;
        let _restarted = recommended(paged, SOON).recover_after(SOON).layer(());
        await_report(&log).await;
    }

    #[tokio::test]
    async fn a_page_of_new_records_skips_a_limited_number_of_responses() {
        let database = Server::shared().database().await;
        let pool = database.pool(2).await;
        pool.store().migrate().await.unwrap();
        fill(&pool, 24_000).await;
        let store = Arc::new(pool.store());
        crash_on(&store, HOUR).await;
        let age = "update idempotency_keys set lease_until = now() - interval '1 minute',
            purge_at = purge_at - interval '20 minutes' where scope = 'shop'";
        pool.run(age).await;

        // The key lies behind 1,670 responses, so it is on the 34th page.
        let (log, _guard) = Log::start();
        let paged = Arc::new(Paged::new(store, 2));
        let _restarted = recommended(Arc::clone(&paged), SOON).recover_after(SOON).layer(());
        await_report(&log).await;
        let pages = paged.full_pages.load(std::sync::atomic::Ordering::SeqCst);
        assert!((33..200).contains(&pages), "{pages}");
    }

    #[tokio::test]
    #[ignore = "a benchmark of several minutes, for docs/costs.md"]
    async fn benchmark_a_crash_among_a_million_records_is_reported() {
        let database = Server::shared().database().await;
        let pool = database.pool(2).await;
        pool.store().migrate().await.unwrap();
        fill(&pool, 1_000_000).await;
        let ((log, _guard), store) = (Log::start(), Arc::new(pool.store()));
        crash_on(&store, MINUTE / 2).await;
        let crashed_at = Instant::now();
        let _service = layer(store).recommended().layer(());
        while log.events("key_blocked", &[]).is_empty() {
            assert!(crashed_at.elapsed() < HOUR, "the key was not reported");
            sleep(SOON).await;
        }
        println!("the key was reported {:.0?} after the crash", crashed_at.elapsed());
    }
}
