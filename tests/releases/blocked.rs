//! Since 0.3.0, the token of a plain run has a mark, and its record's lifetime shows when its key expires.

use serde_json::Value;
use support::sockets::Answer;

use super::{
    dumps::{Database, STORES},
    orders::{Order, report},
    program::{Instance, SHOP, add_golden, read_golden, released, releases_since, to_dump},
    rollback::cli,
};

/// The plain layers whose runs are killed. Only the first one keeps its records until the scan deletes them.
const KILLED: [&str; 4] = ["scoped recommended month", "scoped", "scoped encrypted", "refuse scoped"];

fn orders() -> [Order; 4] {
    KILLED.map(|options| Order::new(&format!("{options} short-lease wait"), "running"))
}

/// Returns the options of a retry that reaches the same record under another mode.
fn changed(order: &Order, mode: &str) -> String {
    let store = if order.key().contains("encrypted") { "encrypted keyed" } else { "" };
    format!("scoped {store} {mode} unsearched wait")
}

/// Returns the days until the key of the `recommended` layer expires, once it is abandoned.
fn days_left(database: &Database) -> Option<u64> {
    let listed = cli(database, &["list", "--json"]);
    let line: Value = serde_json::from_str(listed.lines().find(|line| line.contains("recommended"))?).unwrap();
    line["expires_in_seconds"].as_f64().map(|seconds| (seconds / 86_400.0).round() as u64)
}

#[track_caller]
fn assert_blocked(mut retry: Answer, order: &Order) {
    retry.headers.remove("retry-after");
    assert_eq!(retry.problem(), "outcome-unknown", "{}", order.key());
}

async fn load(release: &str, store: &str) -> Database {
    Database::load(store, &read_golden(release, &format!("blocked-{store}.dump"))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_a_crash_of_0_3_0_or_later_has_blocked_keeps_its_expiry_and_stays_blocked_on_a_resumable_route() {
    for release in releases_since("0.3.0") {
        for store in STORES {
            let database = load(release, store).await;
            let shop = Instance::start(SHOP, &[&database.url()]);
            for order in orders() {
                let retry = order.retry(&shop, &[("x-options", &changed(&order, "resumable"))]).await;
                assert_blocked(retry, &order);
            }
            assert_eq!(days_left(&database), Some(30));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_blocks_the_crashed_plain_runs_of_this_version_until_it_may_rerun_them() {
    let release = releases_since("0.3.0").pop().unwrap();
    for store in STORES {
        let database = load(release, store).await;
        let old = Instance::start(&released("shop"), &[&database.url()]);
        for order in orders() {
            assert_blocked(order.retry(&old, &[("x-options", &changed(&order, ""))]).await, &order);
            assert_eq!(report(&order.retry(&old, &[("x-options", &changed(&order, "rerun"))]).await), "retry run 2");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("shop", SHOP);
    for store in STORES {
        let database = Database::empty(store).await;
        let killed = Instance::start(&program, &[&database.url(), "--migrate", "--receipts"]);
        orders().iter().for_each(|order| drop(order.leave_running(&killed)));
        drop(killed);
        add_golden(release, &format!("blocked-{store}.dump"), &database.dump());
    }
}
