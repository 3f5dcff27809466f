//! Thousands of blocked keys delay no recovery, and the gauge follows them without a lookup for each.
//!
//! The gauge is the maximum over all scans of a process, so the tests that read it run in processes of their own.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use async_trait::async_trait;
use axum::{Router, routing::post};
use http::StatusCode;
use support::{
    charges::{crash, pay as charge, post_to},
    hooks::{Hooked, Hooks},
    log::Log,
    process::passed_alone,
};
use tower::Layer as _;
use tower_idempotency::{
    Outcome, Verdict,
    store::{Claim, Claimed, Cursor, Fenced, Filter, Inspect, Lease, Page, Phase, Record, RecordId, StoreError, Token},
    testing::{Fault, Faulty, Operation},
};

use super::{app::*, paged::Paged};
use crate::observability::exporter::Exporter;

type Layer = IdempotencyLayer<Arc<dyn Store>>;
type Options = fn(Layer) -> Layer;

const KEYS: usize = 5000;
const BLOCKED: &str = "idempotency_blocked_records";

/// At this speed, reading all keys takes over a quarter of an hour.
const LOOKUP: Duration = Duration::from_millis(200);

fn recommended(store: impl Store) -> Layer {
    layer(Arc::new(store) as Arc<dyn Store>).recommended()
}

/// Lets a run crash, and returns a claim that leaves a copy of its record.
async fn crashed_claim(store: &Arc<MemoryStore>, options: Options) -> Claim {
    let start = |link, charges| post_to(&charge(&charges, &options(recommended(link)).without_search()), &[], "{}");
    crash(store, start).await;
    sleep(MINUTE).await;
    let model = store.lookup(&id("k")).await.unwrap().unwrap();
    let listed = support::calls::all_records(store).await.into_iter().find(|it| it.key.as_str() == "k").unwrap();
    let Phase::Abandoned { since } = listed.phase else { panic!("{listed:?}") };
    let lease = Lease { term: Duration::ZERO, unsettled: listed.expires_in.saturating_add(since) };
    assert_eq!(store.release(&id("k"), model.token).await.unwrap(), Fenced::Applied);
    Claim::new(model.token, model.fingerprint, lease)
}

/// Copies the record of a crashed run to many keys. Returns their token.
async fn block(store: &Arc<MemoryStore>, options: Options) -> Token {
    let claim = crashed_claim(store, options).await;
    for key in 0..KEYS {
        let _: Claimed = store.claim(&id(&key.to_string()), &claim).await.unwrap();
    }
    sleep(10 * MINUTE).await;
    claim.token
}

fn slow(store: &Arc<MemoryStore>) -> Arc<Faulty<Arc<MemoryStore>>> {
    with_lookups_of(Some(LOOKUP), store)
}

fn with_lookups_of(time: Option<Duration>, store: &Arc<MemoryStore>) -> Arc<Faulty<Arc<MemoryStore>>> {
    let slow = Arc::new(Faulty::new(Arc::clone(store)));
    time.inspect(|time| slow.fail_all(Operation::Lookup, Fault::DelayBefore(*time)));
    slow
}

#[tokio::test(start_paused = true)]
async fn a_payment_from_before_or_after_thousands_of_blocked_keys_is_recovered_in_time() {
    let (plain, refusing): (Options, Options) = (|layer| layer, |layer| layer.on_abandoned(OnAbandoned::Refuse));
    for (blocks, pays) in [(plain, plain), (plain, Layer::resumable), (refusing, plain), (refusing, refusing)] {
        let store = Arc::new(MemoryStore::new());
        let serving = refunding(pays(recommended(Arc::clone(&store))).without_search(), "payments").0;
        assert_eq!(pay(&serving, "before").await.0, 504);
        block(&store, blocks).await;

        let base = recommended(slow(&store));
        let (payments, refunds) = refunding(pays(base.clone()), "payments");
        let _services = (blocks(base).layer(()), payments.layer(()));
        sleep(MINUTE).await;
        assert_eq!(refunds.total(), 1);
        // The second one comes while the scan first reads the keys, and the third one afterwards.
        for (key, total) in [("during", 2), ("after", 3)] {
            assert_eq!(pay(&payments, key).await.0, 504);
            sleep(6 * MINUTE + MINUTE / 2).await;
            assert_eq!(refunds.total(), total);
            sleep(HOUR).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_released_keys_leave_the_gauge_without_a_lookup_for_each() {
    if passed_alone(&[]) {
        return;
    }
    let (exporter, store) = (Exporter::start(), Arc::new(MemoryStore::new()));
    let token = block(&store, |layer| layer).await;
    let slow = slow(&store);
    let _service = recommended(Arc::clone(&slow)).recover_after(5 * MINUTE).layer(());
    sleep(2 * HOUR).await;
    assert_eq!((exporter.value(BLOCKED), slow.calls(Operation::Lookup)), (KEYS as u64, KEYS));

    for key in 0..KEYS {
        assert_eq!(store.release(&id(&key.to_string()), token).await.unwrap(), Fenced::Applied);
    }
    sleep(MINUTE + MINUTE / 4).await;
    assert_eq!(exporter.value(BLOCKED), 0);
    assert!(slow.calls(Operation::Lookup) <= KEYS + 10, "{}", slow.calls(Operation::Lookup));
}

/// While the flag is set, listings omit all records and lookups fail, as for a shard of a Redis cluster that is down.
#[derive(Debug)]
struct Shard(Arc<MemoryStore>, AtomicBool);

#[async_trait]
impl Hooks for Shard {
    fn inner(&self) -> &dyn Store {
        &self.0
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        if self.1.load(SeqCst) { Err(StoreError::unavailable("its shard is down")) } else { self.0.lookup(id).await }
    }

    async fn list(&self, filter: &Filter, after: Option<&Cursor>, limit: usize) -> Result<Page, StoreError> {
        if self.1.load(SeqCst) { Ok(Page::default()) } else { self.0.list(filter, after, limit).await }
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_keys_on_a_shard_that_is_down_stay_on_the_gauge() {
    if passed_alone(&[]) {
        return;
    }
    let (exporter, store) = (Exporter::start(), Arc::new(MemoryStore::new()));
    block(&store, |layer| layer).await;
    let shard = Arc::new(Hooked(Shard(store, AtomicBool::new(false))));
    let _service = recommended(Arc::clone(&shard)).recover_after(5 * MINUTE).layer(());
    sleep(5 * MINUTE).await;
    shard.0.1.store(true, SeqCst);
    sleep(5 * MINUTE).await;
    assert_eq!(exporter.value(BLOCKED), KEYS as u64);
}

#[tokio::test(start_paused = true)]
async fn the_gauge_counts_the_keys_of_the_log_before_the_listing_or_a_slow_page_has_ended() {
    if passed_alone(&[]) {
        return;
    }
    let ((log, _guard), exporter, store) = (Log::start(), Exporter::start(), Arc::new(MemoryStore::new()));
    block(&store, |layer| layer).await;
    let mut paged = Paged::new(slow(&store), 500);
    paged.delay = Duration::from_secs(1);
    let _service = recommended(paged).layer(());
    while log.events("key_blocked", &[]).is_empty() {
        sleep(LOOKUP).await;
    }
    sleep(Duration::from_secs(3)).await;
    assert!(exporter.value(BLOCKED) > 0);
}

#[tokio::test(start_paused = true)]
async fn neither_harmless_nor_unreadable_records_keep_the_scan_from_reading_all_blocked_keys() {
    if passed_alone(&[]) {
        return;
    }
    let exporter = Exporter::start();
    for (lookup, deadline) in [(None, 3 * MINUTE), (Some(LOOKUP), HOUR)] {
        let store = Arc::new(MemoryStore::new());
        block(&store, |layer| layer).await;
        let serving = refunding(recommended(Arc::clone(&store)).without_search(), "payments").0;
        for key in ["down-1", "down-2", "down-3"] {
            assert_eq!(pay(&serving, key).await.0, 504);
        }
        // A retry may run these keys, so the scan has no reason to remember them.
        let (fingerprint, lease) =
            (support::calls::claim().fingerprint, Lease { term: Duration::ZERO, unsettled: DAY });
        for key in 0..1000 {
            let claim = Claim::new(Token::random(), fingerprint, lease);
            let _: Claimed = store.claim(&id(&format!("harmless-{key}")), &claim).await.unwrap();
        }
        let mut paged = Paged::new(with_lookups_of(lookup, &store), 2 * KEYS);
        paged.is_unavailable = |key| key.starts_with("down");
        let _service = recommended(paged).recover_after(5 * MINUTE).layer(());
        sleep(deadline).await;
        assert_eq!(exporter.value(BLOCKED), KEYS as u64);
    }
}

#[tokio::test(start_paused = true)]
async fn a_harmless_key_whose_retry_crashes_is_reported_before_all_older_records_are_read() {
    let ((log, _guard), store) = (Log::start(), Arc::new(MemoryStore::new()));
    let crashed = crashed_claim(&store, |layer| layer).await;
    let harmless = Claim::new(Token::random(), crashed.fingerprint, Lease { term: Duration::ZERO, unsettled: DAY });
    for key in (0..900).rev() {
        let _: Claimed = store.claim(&id(&key.to_string()), &harmless).await.unwrap();
        sleep(Duration::from_secs(1)).await;
    }
    let _service = recommended(with_lookups_of(Some(10 * LOOKUP), &store)).recover_after(5 * MINUTE).layer(());
    sleep(2 * MINUTE).await;
    let _: Claimed = store.claim(&id("0"), &crashed.replacing(harmless.token)).await.unwrap();
    sleep(5 * MINUTE).await;
    assert_eq!(log.events("key_blocked", &[]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_payment_that_is_retried_while_it_waits_behind_unread_keys_is_recovered_in_time() {
    let asking: Options = |layer| layer.on_abandoned(OnAbandoned::ask(async |_| Verdict::Rerun));
    for pays in [Layer::resumable, asking] {
        let store = Arc::new(MemoryStore::new());
        assert_eq!(browse(&layer(Arc::clone(&store)), "model").await, 200);
        let fingerprint = store.lookup(&id("model")).await.unwrap().unwrap().fingerprint;
        let without_steps = Claim::new(Token::random(), fingerprint, Lease { term: Duration::ZERO, unsettled: DAY });
        let _: Claimed = store.claim(&id("oldest"), &without_steps).await.unwrap();
        block(&store, |layer| layer).await;

        let base = recommended(slow(&store));
        let (payments, refunds) = refunding(pays(base.clone()), "payments");
        let _services = (base.layer(()), payments.layer(()));
        sleep(2 * MINUTE).await;
        // The retry reaches another instance, so only a listing tells the scan about it.
        let serving = refunding(pays(recommended(store)).without_search(), "payments").0;
        let order = async |attempt: Attempt| {
            let _: String = attempt.step("charge", async |key| Ok::<_, ()>(key)).await.unwrap();
            (StatusCode::GATEWAY_TIMEOUT, Outcome::Interrupted, ())
        };
        assert_eq!(send(&Router::new().route("/", post(order)).route_layer(serving), "oldest").await.0, 504);
        sleep(6 * MINUTE + MINUTE / 2).await;
        assert_eq!(refunds.total(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn records_that_cannot_be_read_keep_no_other_record_waiting() {
    let (plain, resumable): (Options, Options) = (|layer| layer, Layer::resumable);
    for (failing, other) in [(resumable, plain), (plain, resumable), (plain, plain)] {
        let store = Arc::new(MemoryStore::new());
        let serving = |options: Options| refunding(options(recommended(store.clone())).without_search(), "payments").0;
        for key in ["down-1", "down-2", "down-3"] {
            assert_eq!(pay(&serving(failing), key).await.0, 504);
        }
        assert_eq!(pay(&serving(other), "k").await.0, 504);
        let mut paged = Paged::new(store, 1000);
        paged.is_unavailable = |key| key.starts_with("down");
        let (restarted, refunds) = refunding(recommended(paged), "payments");
        let _service = restarted.layer(());
        sleep(10 * MINUTE).await;
        assert_eq!(refunds.total(), 1);
    }
}

#[cfg(feature = "sqlite")]
#[tokio::test]
async fn a_blocked_key_stays_on_the_gauge_when_it_is_no_longer_kept_longer_than_responses() {
    use support::{calls::until, sql::SqlPool, sqlite::Folder};

    if passed_alone(&[]) {
        return;
    }
    let soon = Duration::from_millis(100);
    let (exporter, folder) = (Exporter::start(), Folder::new());
    let pool = folder.pool().await;
    let store = pool.store();
    store.migrate().await.unwrap();
    // The list of all records then never reaches the key.
    for key in 0..20 {
        browse(&layer(Arc::clone(&store)).retention(MINUTE), &format!("a-{key}")).await;
    }
    let start = |link, charges| post_to(&charge(&charges, &layer(link).lease(soon).retention(DAY)), &[], "{}");
    crash(&store, start).await;
    let paged = Arc::new(Paged::new(store, 2));
    let _service = layer(Arc::clone(&paged)).recommended().lease(soon).retention(HOUR).recover_after(soon).layer(());
    until("the key is counted", async || exporter.render().contains(&format!("{BLOCKED} 1")).then_some(())).await;

    pool.run("update idempotency_keys set purge_at = purge_at - 84600000 where idempotency_key = 'k'").await;
    let pages = paged.pages.load(SeqCst);
    until("both lists were read again", async || (paged.pages.load(SeqCst) >= pages + 8).then_some(())).await;
    assert_eq!(exporter.value(BLOCKED), 1);
}
