//! Finding partially completed work among many completed records.

use std::{collections::HashSet, sync::atomic::Ordering::SeqCst};

use futures_util::future::join_all;
#[cfg(feature = "sql")]
use support::fresh::sql_kinds;
use support::{
    calls::{claim, claimed, completed, until},
    fresh::Fresh,
};
#[cfg(feature = "postgres")]
use support::{
    postgres::{Server, end_idle_sessions},
    sql::SqlPool,
};
use tower::Layer;
use tower_idempotency::store::{Claim, Claimed, Fenced, Inspect, Lease, RecordId, Token};
use uuid::Uuid;

use super::{app::*, paged::Paged};

const SOON: Duration = Duration::from_millis(100);

type Listed = Arc<dyn Inspect>;

/// Adds 200 completed records.
async fn filled(store: Listed) -> Listed {
    let complete = async |key: String| completed(&store, &key, claimed(&store, &key).await, "paid").await;
    join_all((0..200).map(|_| complete(Uuid::new_v4().to_string()))).await;
    store
}

/// Returns an identity that SQL stores list after the completed records.
fn last(key: &str) -> RecordId {
    RecordId::new("zoo".into(), id(key).key().clone())
}

/// Writes an abandoned record as a release does that keeps it for this time.
async fn abandoned(store: &Listed, id: &RecordId, unsettled: Duration) -> (Token, Lease) {
    let claim = Claim::new(Token::random(), claim().fingerprint, Lease { term: Duration::ZERO, unsettled });
    let _: Claimed = store.claim(id, &claim).await.unwrap();
    (claim.token, claim.lease)
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn a_sql_store_finds_half_done_work_without_reading_its_completed_records() {
    join_all(sql_kinds().map(async |kind| {
        let store = filled(Arc::new(Fresh::of(kind))).await;
        let paged = Arc::new(Paged::new(store.clone(), 10));
        let base = layer(paged.clone()).scope(|_| Some("zoo".into())).recover_after(SOON);
        let (serving, _) = refunding(base.clone().without_search(), "payments");
        let variants = [
            ("usual", serving.clone()),
            ("refusing", serving.clone().on_abandoned(OnAbandoned::Refuse)),
            ("endless", serving.clone().retention(Duration::MAX)),
        ];
        for (key, layer) in variants {
            assert_eq!(pay(&layer, key).await.0, 504);
        }
        // Version 0.1.3 keeps the same steps for seven days.
        let steps = store.lookup(&last("usual")).await.unwrap().unwrap().steps;
        let (token, lease) = abandoned(&store, &last("old"), 7 * DAY).await;
        assert_eq!(store.renew(&last("old"), token, lease, steps.as_ref()).await.unwrap(), Fenced::Applied);

        let (searching, refunds) = refunding(base, "payments");
        let _service = searching.layer(());
        until("all are refunded", || async { (refunds.total() == 4).then_some(()) }).await;
        assert!(paged.full_pages.load(SeqCst) <= 3, "{kind} has read {:?} pages", paged.full_pages);
    }))
    .await;
}

#[cfg(feature = "sql")]
#[tokio::test]
async fn more_half_done_records_than_fit_on_a_page_are_all_found() {
    join_all(sql_kinds().map(async |kind| {
        let base = layer(Arc::new(Paged::new(Fresh::of(kind), 4))).recover_after(SOON);
        let (serving, _) = refunding(base.clone().without_search(), "payments");
        for key in 0..20 {
            pay(&serving, &key.to_string()).await;
        }
        let (searching, refunds) = refunding(base.retention(Duration::MAX), "payments");
        let _service = searching.layer(());
        until("all are refunded", || async { (refunds.total() == 20).then_some(()) }).await;
    }))
    .await;
}

#[cfg(feature = "sql")]
#[tokio::test(start_paused = true)]
async fn a_sql_store_is_read_quickly_for_marked_records_and_slowly_for_all_others() {
    for kind in sql_kinds() {
        let store = super::timed::Timed::new(Fresh::of(kind));
        let serving = rerunning(store.clone()).recommended().without_search();
        for key in 0..10 {
            pay(&serving, &key.to_string()).await;
            browse(&serving, &format!("done-{key}")).await;
        }
        let mut paged = Paged::new(store, 2);
        paged.most_full_pages = 30;
        let paged = Arc::new(paged);
        let _service = layer(paged.clone()).recommended().layer(());
        sleep(MINUTE / 2).await;
        assert_eq!(HashSet::<String>::from_iter(paged.listed.lock().unwrap().clone()).len(), 10, "{kind}");
        assert!(paged.full_pages.load(SeqCst) < 14, "{kind} has read {:?} pages", paged.full_pages);
    }
}

#[tokio::test]
async fn instances_that_end_before_their_search_does_reach_every_record_in_time() {
    // Each store has the number of pages that an instance reads before it ends.
    let mut stores: Vec<(&str, Listed, usize)> = Vec::new();
    #[cfg(feature = "sql")]
    stores.extend(sql_kinds().map(|kind| (kind, Arc::new(Fresh::of(kind)) as Listed, 2)));
    #[cfg(feature = "redis")]
    let _servers = {
        use support::redis_server::{Cluster, Server};
        use tower_idempotency::RedisStore;

        // On a shared server, the pages would be full of the keys of other tests.
        let (redis, nodes) = (Server::start(&[]), Cluster::start(false));
        stores.push(("redis", Arc::new(RedisStore::new(redis.connect_patiently().await)), 2));
        // A page ends with its node, so it takes one more to read on into the next node.
        stores.push(("cluster", Arc::new(RedisStore::cluster(nodes.connect_patiently().await)), 3));
        (redis, nodes)
    };
    join_all(stores.into_iter().map(async |(kind, store, pages)| {
        let store = filled(store).await;
        // Nothing tells these from the completed records, because they are not kept any longer.
        let mut missing: HashSet<_> = (0..10).map(|key| key.to_string()).collect();
        for key in &missing {
            abandoned(&store, &last(key), 23 * 60 * MINUTE).await;
        }
        for _ in 0..200 {
            let mut paged = Paged::new(store.clone(), 60);
            paged.most_full_pages = pages;
            let paged = Arc::new(paged);
            let _service = layer(paged.clone()).recommended().without_purge().layer(());
            until("it has read its pages", || async { (paged.full_pages.load(SeqCst) >= pages).then_some(()) }).await;
            missing.retain(|key| !paged.listed.lock().unwrap().contains(key));
            if missing.is_empty() {
                return;
            }
        }
        panic!("{kind} has never listed {missing:?}");
    }))
    .await;
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn a_run_without_steps_changes_no_index_on_postgres() {
    let database = Server::shared().database().await;
    let (pool, admin) = (database.pool(1).await, database.pool(1).await);
    let store = pool.store();
    store.migrate().await.unwrap();
    let base = Once::new(store).recommended().store_timeout(PATIENCE).lease(10 * PATIENCE);
    let base = base.without_search().without_purge();
    let variants = [base.clone(), base.clone().retention(60 * MINUTE), base.retention(30 * DAY)];
    for (key, once) in variants.iter().enumerate() {
        let _ = once.key("shop", key.to_string()).run(async |_| Ok::<_, ()>(())).await.unwrap();
    }
    end_idle_sessions(&admin).await;
    let hot = "select n_tup_hot_upd from pg_stat_user_tables where relname = 'idempotency_keys'";
    assert_eq!(admin.number(hot).await, 3);
}

#[cfg(feature = "postgres")]
#[tokio::test(flavor = "multi_thread")]
async fn while_most_runs_have_a_step_its_announcement_changes_no_index_on_postgres() {
    let database = Server::shared().database().await;
    let (pool, admin) = (database.pool(1).await, database.pool(1).await);
    pool.store().migrate_receipts().await.unwrap();
    let once = Once::new(pool.store()).resumable().store_timeout(PATIENCE).lease(10 * PATIENCE);
    let once = once.without_search().without_purge();
    let is_marked = "select count(*) from idempotency_keys where purge_at > now() + interval '60 years'";
    let mut marked = Vec::new();
    for (key, has_step) in [true; 12].into_iter().chain([false; 7]).enumerate() {
        let admin = admin.clone();
        let work = once.key("shop", key.to_string()).run(async move |attempt| {
            let before = admin.number(is_marked).await;
            if has_step {
                assert_eq!(attempt.step("charge", async |_| Ok::<_, ()>(admin.number(is_marked).await)).await?, 1);
            }
            Ok::<_, tower_idempotency::StepError<()>>(before)
        });
        marked.push(work.await.unwrap().into_result());
    }
    assert_eq!(marked, [vec![0; 8], vec![1; 9], vec![0; 2]].concat());
}
