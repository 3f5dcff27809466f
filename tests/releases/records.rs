//! Records of each release work in every state, on every durable store.

use std::{thread, time::Duration};

use futures_util::future::join_all;
use support::{
    calls::until,
    sockets::{Answer, PATIENCE},
    sql::SqlPool,
    sqlite::patient,
};
use tokio::runtime::Builder;
use tower_idempotency::{IdempotencyKey, IdempotencyLayer, KeyStatus, Store, store::RecordId};

use super::{
    dumps::{Database, STORES},
    orders::{Order, bookings, place_all, report, retry_all},
    program::{
        Instance, SHOP, add_golden, built_release, has_receipts, is_since, read_golden, released, releases,
        releases_since, to_dump,
    },
};

#[tokio::test]
async fn records_of_0_1_0_work_with_and_without_migrate() {
    retry_from_dumps("0.1.0").await;
}

#[tokio::test]
async fn records_of_0_1_1_work_with_and_without_migrate() {
    retry_from_dumps("0.1.1").await;
}

/// Their interrupted runs have items and receipts, which must not run again.
#[test]
fn records_of_0_1_2_and_later_work_with_and_without_migrate() {
    // Side by side, or all other tests would end long before this one.
    thread::scope(|scope| {
        for release in releases_since("0.1.2") {
            let runtime = Builder::new_current_thread().enable_all().build().unwrap();
            let thread = thread::Builder::new().name(format!("records of {release}"));
            thread.spawn_scoped(scope, move || runtime.block_on(retry_from_dumps(release))).unwrap();
        }
    });
}

/// A change of these bytes is a new stored format, which needs new golden data.
#[tokio::test(flavor = "multi_thread")]
async fn new_records_have_the_bytes_of_the_newest_golden_data() {
    let release = releases().last().unwrap();
    for store in STORES {
        let (old, new) = (load(release, store).await, Database::empty(store).await);
        let shop = start_and_migrate(SHOP, release, &new);
        place_all(release, &shop).await;
        let (old, new) = (old.records().await, new.records().await);
        assert_eq!((old.len(), new.len()), (99, 99));
        // Encrypted records have a random nonce.
        for (old, new) in old.iter().zip(&new).filter(|(old, _)| !old.contains("encrypted")) {
            assert_eq!(new, old);
        }
    }
}

#[tokio::test]
async fn a_step_that_0_1_3_announced_counts_as_begun() {
    let database = load("0.1.3", "sqlite").await;
    let key = IdempotencyKey::new("scoped-recommended-steps-in-first-step").unwrap();
    let record = patient(database.sqlite_pool().await).lookup(&RecordId::new(r"alice é:{\}".into(), key)).await;
    let steps = record.unwrap().unwrap().decode_steps().unwrap();
    assert_eq!(Vec::from_iter(steps.iter().map(|step| (step.name(), step.is_finished()))), [("charge", false)]);
}

#[tokio::test]
async fn a_recovery_that_0_1_3_began_is_finished_by_its_function_and_not_by_a_retry() {
    let (shop, database) = shop_after("0.1.3").await;
    let pool = database.sqlite_pool().await;
    pool.run(
        "update idempotency_keys set lease_until = lease_until - 7200000 where idempotency_key like 'recovering%'",
    )
    .await;
    let order = Order::new("recovering steps", "interrupted");
    assert_awaits_recovery(order.retry(&shop, &[("x-options", "steps")]).await);

    let layer = IdempotencyLayer::new(patient(pool)).store_timeout(PATIENCE);
    let layer = layer.recover_after(Duration::from_millis(100)).recover("refunds", async |attempt| {
        let charge: String = attempt.step_result("charge").await?.ok_or("there is no charge")?;
        Ok(http::Response::new(format!("refunded {charge}").into()))
    });
    let _service = tower::Layer::layer(&layer, ());
    let id = RecordId::new("".into(), IdempotencyKey::new("recovering-steps-interrupted").unwrap());
    let is_completed = || async { matches!(layer.status(&id).await, Ok(KeyStatus::Completed(_))).then_some(()) };
    until("the recovery has ended", is_completed).await;
    let retry = report(&order.retry(&shop, &[("x-options", "steps")]).await);
    assert!(retry.starts_with("refunded first "), "{retry}");
}

#[tokio::test]
async fn a_retry_continues_what_a_recovery_of_0_1_4_began_from_a_decision() {
    let (shop, database) = shop_after("0.1.4").await;
    let end_lease = "update idempotency_keys set lease_until = 0 where idempotency_key like 'finishing%'";
    database.pool().await.run(end_lease).await;
    let order = Order::new("finishing steps", "after-decision");
    assert_awaits_recovery(order.retry(&shop, &[("x-options", "steps")]).await);
    let retry = report(&order.retry(&shop, &[("x-options", "unsearched finishing steps")]).await);
    assert!(retry.starts_with("retry run 3, charge first "), "{retry}");
}

#[tokio::test]
async fn no_caller_gets_a_record_that_0_1_1_wrote_for_another() {
    let (shop, _database) = shop_after("0.1.1").await;
    let modes = ["plain header", "plain json", "plain multipart", "plain custom"].map(|mode| Order::new(mode, "paid"));
    for order in modes.into_iter().chain(["paid", "running", "interrupted"].map(|ending| Order::new("plain", ending))) {
        // The fingerprint of 0.1.0 does not tell the first three from the owner.
        for caller in [
            &[("cookie", "session=bob")][..],
            &[("x-api-key", "bob")],
            &[("cookie", ""), ("x-tenant", "")],
            &[("authorization", "Bearer bob")],
            &[("authorization", ""), ("cookie", ""), ("x-tenant", "")],
        ] {
            assert_eq!(order.retry(&shop, caller).await.problem(), "key-reused", "{caller:?}");
        }
    }
    let anonymous = Order::new("plain anonymous", "paid");
    assert_eq!(anonymous.retry(&shop, &[("cookie", "session=bob")]).await.problem(), "key-reused");
}

#[tokio::test]
async fn a_record_stays_in_its_scope() {
    for release in releases() {
        let (shop, _database) = shop_after(release).await;
        for (options, header) in
            [("scoped", ("x-tenant", "bob")), ("scoped", ("x-options", "plain")), ("plain", ("x-options", "scoped"))]
        {
            assert_eq!(report(&Order::new(options, "paid").retry(&shop, &[header]).await), "retry run 1");
        }
    }
}

#[tokio::test]
async fn a_record_of_0_1_0_knows_its_caller_by_authorization_alone() {
    let (shop, _database) = shop_after("0.1.0").await;
    let order = Order::new("plain", "paid");
    for other in ["Bearer bob", ""] {
        assert_eq!(order.retry(&shop, &[("authorization", other)]).await.problem(), "key-reused");
    }
    assert_eq!(report(&order.retry(&shop, &[("cookie", "session=renewed")]).await), "first run 1");
}

#[tokio::test]
async fn an_interrupted_record_can_be_settled_or_released() {
    for release in releases() {
        let (shop, database) = shop_after(release).await;
        let layer = IdempotencyLayer::new(patient(database.sqlite_pool().await)).store_timeout(PATIENCE);
        let id = |key| RecordId::new("".into(), IdempotencyKey::new(key).unwrap());
        let _ = layer.settle(&id("refuse-interrupted"), &http::Response::new("settled".into())).await.unwrap();
        assert_eq!(report(&Order::new("refuse", "interrupted").retry(&shop, &[]).await), "settled");
        let _ = layer.release(&id("plain-interrupted")).await.unwrap();
        assert_eq!(report(&Order::new("plain", "interrupted").retry(&shop, &[]).await), "retry run 1");
    }
}

#[tokio::test]
async fn a_takeover_sends_the_same_step_keys_whichever_release_has_written_the_record() {
    let order = Order::new("plain", "interrupted");
    for store in STORES {
        let mut results = Vec::new();
        for release in releases().filter(|release| !is_since(release, "0.2.0")) {
            let database = load(release, store).await;
            // A record of 0.1.0 has had no steps, and its takeover gives it the fingerprint of today's options.
            let shop = Instance::start(SHOP, &[&database.url(), if release == "0.1.0" { "--bytes" } else { "" }]);
            let run = report(&order.retry(&shop, &[("x-options", "rerun steps"), ("x-ending", "interrupted")]).await);
            assert!(run.starts_with("retry run 2, charge retry "), "{run}");
            assert_eq!(order.retry(&shop, &[("cookie", "session=bob")]).await.problem(), "key-reused");
            results.push(run);
        }
        assert!(results.windows(2).all(|pair| pair[0] == pair[1]), "{results:#?}");
    }
}

/// Each version finishes the runs that the other one interrupted after steps, items and receipts.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_shares_a_store_in_both_directions() {
    let release = built_release();
    let old = released("shop");
    for store in STORES {
        for programs in [[&old, SHOP], [SHOP, &old]] {
            let database = Database::empty(store).await;
            println!("{} writes first", programs[0]);
            let shops = programs.map(|it| Instance::start(it, &[&database.url(), "--migrate", "--receipts"]));
            let first = place_all(release, &shops[0]).await;
            retry_all(release, &first, &shops[1], &shops[0]).await;
            assert_booked_once(release, &database).await;

            let order = Order::new("wait steps", "paid");
            let race = join_all(shops.iter().cycle().take(16).map(|shop| order.first(shop))).await;
            assert!(race.iter().all(|response| response.status == 201), "{race:?}");
            assert_eq!(race.iter().filter(|response| !response.is_replay()).count(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_defaults_continue_each_record_of_the_previous_release() {
    let release = built_release();
    for store in STORES {
        let database = Database::empty(store).await;
        let start = |program: &str| start_and_migrate(program, release, &database).behind_proxy();
        let first = place_all(release, &start(&released("shop"))).await;
        let shop = start(SHOP);
        retry_all(release, &first, &shop, &shop).await;
        assert_booked_once(release, &database).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("shop", SHOP);
    for store in STORES {
        let database = Database::empty(store).await;
        let shop = start_and_migrate(&program, release, &database);
        let responses = serde_json::to_string_pretty(&place_all(release, &shop).await).unwrap() + "\n";
        drop(shop);
        add_golden(release, &format!("shop-{store}.dump"), &database.dump());
        add_golden(release, "shop.json", &responses);
        assert_eq!(responses, read_golden(release, "shop.json"), "all stores give the same responses");
    }
}

async fn retry_from_dumps(release: &str) {
    let first = serde_json::from_str(&read_golden(release, "shop.json")).unwrap();
    for store in STORES {
        for migrates in [false, true] {
            let database = load(release, store).await;
            let shop = match migrates {
                true => start_and_migrate(SHOP, release, &database),
                false => Instance::start(SHOP, &[&database.url()]),
            };
            retry_all(release, &first, &shop, &shop).await;
            assert_booked_once(release, &database).await;

            // New work runs on the older table too, with its steps.
            let order = Order::new("new steps", "interrupted");
            assert!(report(&order.first(&shop).await).starts_with("first run 1, charge first "));
            assert!(report(&order.retry(&shop, &[]).await).starts_with("retry run 2, charge first "));
        }
    }
}

/// The recovery is overdue, so the wait is that for the next search.
#[track_caller]
fn assert_awaits_recovery(mut refused: Answer) {
    assert_eq!(refused.headers.insert("retry-after", 1.into()), Some(61.into()), "{refused:?}");
    assert_eq!(refused.problem(), "in-flight");
}

async fn assert_booked_once(release: &str, database: &Database) {
    if let Some(entries) = database.bookings().await {
        assert_eq!(entries, bookings(release));
    }
}

/// Creates the table for receipts only if the release has them.
fn start_and_migrate(program: &str, release: &str, database: &Database) -> Instance {
    Instance::start(program, &[&database.url(), "--migrate", if has_receipts(release) { "--receipts" } else { "" }])
}

pub(super) async fn load(release: &str, store: &str) -> Database {
    Database::load(store, &read_golden(release, &format!("shop-{store}.dump"))).await
}

async fn shop_after(release: &str) -> (Instance, Database) {
    let database = load(release, "sqlite").await;
    (Instance::start(SHOP, &[&database.url()]), database)
}
