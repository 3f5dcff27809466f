//! The ticket shop's handler is killed at each of its stages, and another process or version finishes the work.

use std::collections::BTreeMap;

use support::calls::until;

use super::{
    dumps::{Database, STORES},
    orders::{Order, assert_replays, describe, report},
    program::{Instance, SHOP, add_golden, read_golden, released, releases_since, to_dump},
};

/// Where the first attempt hangs, what an operator then does, and who has made which result in the end.
type Case = (&'static str, &'static str, &'static str);

/// The key for the gateway that each first attempt has printed, by the key of its order.
type Keys = BTreeMap<String, String>;

const INTERRUPTED: [Case; 5] = [
    ("in-charge", "", "charge later, seat later, mail later, sms later"),
    // Only the receipt knows of the booking.
    ("after-book", "", "charge first, seat first, mail later, sms later"),
    ("in-refund", "", "charge first, refusal first, refund later"),
    ("mail-failed", "", "charge first, seat first, mail later, sms first"),
    ("mail-unsent", "", "charge first, seat first, mail later, sms first"),
];

/// The stages that no golden dump has. The open transaction comes last, because it blocks all other writes to SQLite.
const BEFORE_BOOKING: [Case; 2] = [
    ("after-charge", "", "charge first, seat later, mail later, sms later"),
    ("in-book", "", "charge first, seat later, mail later, sms later"),
];

/// These run under `Refuse`, so only the operator lets them go on.
const STUCK: [Case; 3] = [
    ("in-charge", "settle-step", "charge operator, seat later, mail later, sms later"),
    ("in-charge", "retract-step", "charge later, seat later, mail later, sms later"),
    ("after-book", "resume", "charge first, seat first, mail later, sms later"),
];

/// The handler retracts its step and panics, because only an attempt's final write stores that retraction. Under
/// `Refuse`, a resumed key can continue only if the retraction is understood.
const RETRACTED: [Case; 2] = [
    ("mail-unsent-panic", "", "charge first, seat first, mail later, sms first"),
    ("mail-unsent-panic", "resume", "charge first, seat first, mail later, sms first"),
];

/// Notes how each receipt was added on PostgreSQL.
const SPY: &str = "
    create table ways (way text);
    create function spy() returns trigger language plpgsql as $$ begin
        insert into ways values (case when current_query() ~ '_receipt(_role)?_1' then 'function' else 'statement' end);
        return new;
    end $$;
    create trigger spy before insert on idempotency_keys_receipts for each row execute function spy()";

#[tokio::test(flavor = "multi_thread")]
async fn after_kill_9_at_each_stage_the_recovery_scan_of_another_process_finishes_the_order() {
    let (database, cases) = (Database::empty("sqlite").await, [&INTERRUPTED[..], &BEFORE_BOOKING].concat());
    let keys = kill(start(SHOP, &database), &cases).await;
    assert_finished(&start(SHOP, &database), &database, &cases, &keys, "recovery").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_done_work_of_0_1_5_and_later_is_finished_from_its_dumps() {
    for release in releases_since("0.1.5") {
        let keys = serde_json::from_str(&read_golden(release, "tickets.json")).unwrap();
        for store in STORES {
            let database = Database::load(store, &read_golden(release, &format!("tickets-{store}.dump"))).await;
            assert_finished(&start(SHOP, &database), &database, &all_cases(), &keys, "retry").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_leaves_half_done_work_that_this_version_finishes() {
    for (store, finisher) in STORES.iter().flat_map(|store| [(store, "retry"), (store, "recovery")]) {
        let database = Database::empty(store).await;
        let new = start(SHOP, &database);
        let keys = kill(start(&released("shop"), &database), &all_cases()).await;
        operate(&new, &STUCK, &keys).await;
        assert_finished(&new, &database, &all_cases(), &keys, finisher).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_finishes_the_half_done_work_of_this_version() {
    for (store, finisher) in STORES.iter().flat_map(|store| [(store, "retry"), (store, "recovery")]) {
        let database = Database::empty(store).await;
        let keys = kill(start(SHOP, &database), &INTERRUPTED).await;
        let old = start(&released("shop"), &database);
        assert_finished(&old, &database, &INTERRUPTED, &keys, finisher).await;
    }
}

/// One version runs the first attempts and the operator's commands, and the other finishes the work.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_finish_each_others_retracted_settled_and_resumed_steps() {
    let cases = [&STUCK[..], &RETRACTED].concat();
    let old = released("shop");
    for (store, finisher) in STORES.iter().flat_map(|store| [(store, "retry"), (store, "recovery")]) {
        for [one, other] in [[&old, SHOP], [SHOP, &old]] {
            let database = Database::empty(store).await;
            println!("{one} writes first, and a {finisher} finishes");
            let keys = kill(start(one, &database), &cases).await;
            operate(&start(one, &database), &cases, &keys).await;
            assert_finished(&start(other, &database), &database, &cases, &keys, finisher).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_both_call_the_function_for_receipts() {
    let (database, old) = (Database::empty("postgres").await, released("shop"));
    let shops = [&old, SHOP, &old].map(|program| start(program, &database));
    let pool = database.pool().await;
    pool.run(SPY).await;
    for number in 0..shops.len() {
        let order = Order::new(&format!("scoped tickets unsearched {number}"), "paid");
        let first = order.first(&shops[number]).await;
        assert_eq!(pool.column("delete from ways returning way", 0).await, ["function"]);
        assert_replays(order.retry(&shops[(number + 1) % 3], &[]).await, &describe(first));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("shop", SHOP);
    for store in STORES {
        let database = Database::empty(store).await;
        let keys = kill(start(&program, &database), &all_cases()).await;
        operate(&start(&program, &database), &STUCK, &keys).await;
        let keys = serde_json::to_string_pretty(&keys).unwrap() + "\n";
        add_golden(release, &format!("tickets-{store}.dump"), &database.dump());
        add_golden(release, "tickets.json", &keys);
        assert_eq!(keys, read_golden(release, "tickets.json"), "all stores give the gateway the same keys");
    }
}

fn all_cases() -> Vec<Case> {
    [&INTERRUPTED[..], &STUCK].concat()
}

fn order((ending, operation, _): Case) -> Order {
    let policy = if operation.is_empty() { String::new() } else { format!("refuse {operation} ") };
    Order::new(&format!("{policy}scoped tickets unsearched short-lease wait"), ending)
}

fn start(program: &str, database: &Database) -> Instance {
    Instance::start(program, &[&database.url(), "--migrate", "--receipts", "--check"])
}

/// Lets the first attempt of each case hang or panic, and then kills the shop.
async fn kill(shop: Instance, cases: &[Case]) -> Keys {
    let mut keys = Keys::new();
    for &case in cases {
        let key = if case.0.ends_with("-panic") {
            report(&order(case).first(&shop).await)
        } else {
            order(case).leave_running(&shop)
        };
        keys.insert(order(case).key(), key);
    }
    keys
}

async fn operate(shop: &Instance, cases: &[Case], keys: &Keys) {
    for &case in cases.iter().filter(|case| !case.1.is_empty()) {
        let order = order(case);
        let headers = [("x-operation", case.1), ("x-gateway-key", &keys[&order.key()])];
        let is_done = || async { (order.retry(shop, &headers).await.text() == "Done").then_some(()) };
        until("the lease has ended", is_done).await;
    }
}

/// Each result comes from the attempt that made it first, the gateway gets the same keys, and no seat is booked twice.
async fn assert_finished(shop: &Instance, database: &Database, cases: &[Case], keys: &Keys, finisher: &str) {
    if finisher == "recovery" {
        Order::new("scoped tickets", "searching").retry(shop, &[("x-operation", "search")]).await;
        for &case in cases {
            let status = async || order(case).retry(shop, &[("x-operation", "status")]).await.text().to_owned();
            until("the recovery has ended", || async { status().await.starts_with("Completed").then_some(()) }).await;
        }
    }
    let mut booked = Vec::new();
    for &case in cases {
        let (order, results) = (order(case), case.2.replace("later", finisher));
        let retry = order.retry(shop, &[]).await;
        assert_eq!(report(&retry), format!("ticket first, {results}, key {}", keys[&order.key()]), "{case:?}");
        booked.extend(results.contains("seat").then(|| order.key()));
    }
    booked.sort();
    if let Some(entries) = database.bookings().await {
        assert_eq!(entries, booked);
    }
}
