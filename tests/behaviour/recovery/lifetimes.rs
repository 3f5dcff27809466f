//! A record's lifetime also serves as a marker. No store confuses one marker with another, or with a retention (TTL).

use futures_util::future::join_all;
use support::{
    calls::{all_records, claim, until},
    fresh::{Fresh, KINDS},
};
use tower::Layer;
use tower_idempotency::{
    Settled, listing,
    store::{Claim, Claimed, Inspect, Lease, Phase, Summary, Token},
};

use super::{app::*, paged::Paged};

const SOON: Duration = Duration::from_millis(100);
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Leaves the record of a crash before the first step, in a layer that keeps it until it is finished.
async fn crash(store: &impl Store, key: &str) {
    let lease = Lease { term: Duration::ZERO, unsettled: 100 * YEAR };
    let _: Claimed = store.claim(&id(key), &Claim::new(Token::random(), claim().fingerprint, lease)).await.unwrap();
}

async fn interrupt(once: Once, key: &str) {
    once.store_timeout(PATIENCE).key("shop", key).run(async |_| Err::<(), _>("timeout")).await.unwrap_err();
}

async fn listed(store: &dyn Inspect, key: &str) -> Option<Summary> {
    all_records(store).await.into_iter().find(|record| record.key.as_str() == key)
}

/// Waits until a scan has removed two crashes in turn, so it has examined every other record.
async fn await_scan(store: &impl Store, age: impl Fn(&str)) {
    for key in ["crash-1", "crash-2"] {
        crash(store, key).await;
        age(key);
        until("the crash is removed", || async { store.lookup(&id(key)).await.unwrap().is_none().then_some(()) }).await;
    }
}

#[tokio::test]
async fn after_seven_days_the_scan_removes_only_a_crash_before_the_first_step() {
    join_all(KINDS.iter().map(async |kind| {
        let store = Fresh::of(kind);
        let plain = || Once::new(store.clone());
        let ask = OnAbandoned::ask(async |_| tower_idempotency::Verdict::Refuse);
        let mut writers = vec![
            ("refuse".to_owned(), plain().on_abandoned(OnAbandoned::Refuse)),
            ("ask".to_owned(), plain().recommended().without_search().on_abandoned(ask)),
            ("resumed".to_owned(), plain()),
            ("endless".to_owned(), plain().retention(Duration::MAX)),
        ];
        writers.extend([50, 65, 99, 100, 211].map(|years| (format!("{years}-years"), plain().retention(years * YEAR))));
        for (key, once) in &writers {
            interrupt(once.clone(), key).await;
        }
        assert_eq!(plain().store_timeout(PATIENCE).resume(&id("resumed")).await.unwrap(), Settled::Done);
        let completing = plain().store_timeout(PATIENCE).retention(65 * YEAR);
        let _ = completing.key("shop", "completed").run(async |_| Ok::<_, ()>(())).await.unwrap();

        let mut later = Paged::new(store.clone(), 1000);
        later.days_later = 8;
        let _service = layer(later).recommended().recover_after(SOON).layer(());
        await_scan(&store, |_| ()).await;
        for key in writers.iter().map(|(key, _)| key.as_str()).chain(["completed"]) {
            let record = listed(&store, key).await.unwrap_or_else(|| panic!("{kind} has lost {key}"));
            assert_eq!(listing::stuck(&record), None, "{kind}, {key}");
        }
    }))
    .await;
}

#[tokio::test]
async fn neither_the_mark_of_a_stuck_key_nor_a_longer_lifetime_changes_its_attempt_or_age() {
    join_all(KINDS.iter().map(async |kind| {
        let store = Fresh::of(kind);
        interrupt(Once::new(store.clone()).on_abandoned(OnAbandoned::Refuse), "blocked").await;
        // Version 0.1.3 keeps half-done work for seven days.
        pay(&rerunning(store.clone()).retention(7 * DAY), "old").await;
        let since = async |key| match listed(&store, key).await.unwrap() {
            Summary { phase: Phase::Abandoned { since }, attempt: 1, .. } => since,
            other => panic!("{kind}: {other:?}"),
        };
        until("it has aged", || async { (since("old").await > SOON).then_some(()) }).await;
        let start = std::time::Instant::now();

        let mut later = Paged::new(store.clone(), 1000);
        later.days_later = 6;
        let refusing = layer(later).recommended().on_abandoned(OnAbandoned::Refuse).recover_after(SOON);
        let _service = refusing.layer(());
        for key in ["blocked", "old"] {
            until("it is marked", || async { listing::stuck(&listed(&store, key).await?) }).await;
            let least = start.elapsed() + SOON / 2;
            assert!(since(key).await > least, "{kind}, {key}");
            assert_eq!(listed(&store, key).await.unwrap().expires_in, Duration::MAX);
        }
        assert_eq!(refusing.resume(&id("blocked")).await.unwrap(), Settled::Done);
        assert_eq!(listing::stuck(&listed(&store, "blocked").await.unwrap()), None);
    }))
    .await;
}

/// Version 0.1.5 wrote a century both for ever and until the work is finished.
#[cfg(feature = "redis")]
#[tokio::test]
async fn on_redis_the_scan_keeps_a_blocked_key_even_if_0_1_5_has_written_it() {
    let server = support::redis_server::Server::start(&[]);
    let store = Arc::new(tower_idempotency::RedisStore::new(server.connect_patiently().await));
    let name = |key: &str| format!("idempotency:shop:{key}");
    let left = |key: &str| Duration::from_millis(server.command(&["PTTL", &name(key)]));
    let age =
        |key: &str| server.command::<()>(&["PEXPIRE", &name(key), &(left(key) - 8 * DAY).as_millis().to_string()]);
    for key in ["new", "old"] {
        interrupt(Once::new(store.clone()).on_abandoned(OnAbandoned::Refuse), key).await;
    }
    let (record, century) = (server.command::<String>(&["GET", &name("old")]), (100 * YEAR).as_millis());
    let record = format!("{} {century:016}", record.rsplit_once(' ').unwrap().0);
    server.command::<()>(&["SET", &name("old"), &record, "PX", &century.to_string()]);
    ["new", "old"].into_iter().for_each(age);

    let scanning = layer(store.clone()).recommended().recover_after(SOON);
    let _service = scanning.layer(());
    await_scan(&store, age).await;
    assert!(listed(&store, "old").await.is_some() && listed(&store, "new").await.is_some());

    let _refusing = scanning.on_abandoned(OnAbandoned::Refuse).layer(());
    until("it is marked as blocked", || async { (left("old") > 100 * YEAR).then_some(()) }).await;
    assert!(listed(&store, "old").await.unwrap().known_age().unwrap() >= 8 * DAY);
    await_scan(&store, age).await;
}

#[tokio::test(start_paused = true)]
async fn a_stuck_key_of_a_plain_layer_still_expires_with_its_retention() {
    let (log, _guard) = support::log::Log::start();
    let store = Arc::new(MemoryStore::new());
    pay(&rerunning(Arc::clone(&store)).retention(HOUR), "k").await;
    let _service = layer(Arc::clone(&store)).recommended().layer(());
    sleep(HOUR + MINUTE).await;
    assert_eq!(log.events("key_stuck", &[]).len(), 1);
    assert_eq!(store.lookup(&id("k")).await.unwrap(), None);
}
