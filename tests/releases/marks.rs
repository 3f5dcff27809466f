//! Since 0.5.0, a token also has a mark for the request's selectors, and one for a plain layer that allows steps.

use std::process::{Command, Output};

use serde_json::Value;
use support::sockets::Answer;

use super::{
    dumps::{Database, STORES},
    orders::{Order, Responses, assert_replays, describe, report},
    program::{Instance, SHOP, add_golden, read_golden, released, releases_since, to_dump},
    rollback::cli,
};

type Header = (&'static str, &'static str);

/// The selectors of each first request: one that names a tenant, and one that says where the request acts.
const SELECTORS: [Header; 2] = [("x-tenant-id", "acme"), ("content-range", "bytes 0-9/20")];

/// Each of these makes a request differ from the first one. An empty value removes the header.
const DIFFERENCES: [Header; 4] =
    [("x-tenant-id", "globex"), ("content-range", "bytes 10-19/20"), ("content-range", ""), ("dry-run", "true")];

fn paid_orders() -> [Order; 3] {
    ["scoped", "scoped encrypted", "scoped resumable"].map(|options| Order::new(options, "paid"))
}

fn interrupted_order() -> Order {
    Order::new("scoped rerun steps", "interrupted")
}

/// A stored 500 of a plain layer that has no steps.
fn error_without_steps() -> Order {
    Order::new("scoped", "server-error")
}

/// A stored 500 of a plain layer that allows steps, because it has `OnAbandoned::Refuse`.
fn error_that_may_hide_steps() -> Order {
    Order::new("scoped refuse", "server-error")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_of_0_5_0_or_later_matches_only_a_retry_with_its_selectors() {
    for release in releases_since("0.5.0") {
        for store in STORES {
            let (database, first) = load(release, store).await;
            let shop = Instance::start(SHOP, &[&database.url()]);
            for order in paid_orders().into_iter().chain([interrupted_order()]) {
                for difference in DIFFERENCES {
                    let other = send(&order, &shop, &[difference]).await;
                    assert_eq!(other.problem(), "key-reused", "{}: {difference:?}", order.key());
                }
            }
            assert_continued(&shop, &first).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_error_of_0_5_0_or_later_shows_whether_its_plain_layer_allowed_steps() {
    for release in releases_since("0.5.0") {
        for store in STORES {
            let (database, _) = load(release, store).await;
            let shop = Instance::start(SHOP, &[&database.url()]);

            let refused = release_key(&database, &error_that_may_hide_steps());
            assert!(String::from_utf8_lossy(&refused.stderr).contains("--erase-steps"), "{refused:?}");
            assert_eq!(report(&send(&error_that_may_hide_steps(), &shop, &[]).await), "first run 1");

            let done = release_key(&database, &error_without_steps());
            assert!(done.status.success(), "{done:?}");
            assert_eq!(report(&send(&error_without_steps(), &shop, &[]).await), "retry run 1");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_continues_the_records_whose_tokens_have_all_marks() {
    for store in STORES {
        let (database, first) = write(SHOP, store).await;
        assert_continued(&Instance::start(&released("shop"), &[&database.url()]), &first).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("shop", SHOP);
    for store in STORES {
        let (database, responses) = write(&program, store).await;
        let responses = serde_json::to_string_pretty(&responses).unwrap() + "\n";
        add_golden(release, &format!("marks-{store}.dump"), &database.dump());
        add_golden(release, "marks.json", &responses);
        assert_eq!(responses, read_golden(release, "marks.json"), "all stores give the same responses");
    }
}

/// Sends an order with the [`SELECTORS`], and with these further or replaced headers.
async fn send(order: &Order, shop: &Instance, headers: &[Header]) -> Answer {
    order.retry(shop, &[&SELECTORS[..], headers].concat()).await
}

/// Sends each order for the first time, to a program with an empty store.
async fn write(program: &str, store: &str) -> (Database, Responses) {
    let database = Database::empty(store).await;
    let shop = Instance::start(program, &[&database.url(), "--migrate", "--receipts"]);
    let mut responses = Responses::new();

    for order in paid_orders() {
        responses.insert(order.key(), describe(send(&order, &shop, &[("x-note", "first")]).await));
    }
    for order in [error_without_steps(), error_that_may_hide_steps()] {
        let response = send(&order, &shop, &[("x-note", "first"), ("x-ending", "server-error")]).await;
        assert_eq!(response.status, 500);
        responses.insert(order.key(), describe(response));
    }
    let order = interrupted_order();
    let response = send(&order, &shop, &[("x-note", "first"), ("x-ending", "interrupted")]).await;
    responses.insert(order.key(), report(&response));

    (database, responses)
}

async fn load(release: &str, store: &str) -> (Database, Responses) {
    let database = Database::load(store, &read_golden(release, &format!("marks-{store}.dump"))).await;
    (database, serde_json::from_str(&read_golden(release, "marks.json")).unwrap())
}

/// Asserts that each stored response is replayed, and that the interrupted order resumes with its step keys.
async fn assert_continued(shop: &Instance, first: &Responses) {
    for order in paid_orders().into_iter().chain([error_without_steps(), error_that_may_hide_steps()]) {
        assert_replays(send(&order, shop, &[]).await, &first[&order.key()]);
    }
    let order = interrupted_order();
    let steps = first[&order.key()].strip_prefix("first run 1").unwrap();
    assert_eq!(report(&send(&order, shop, &[]).await), format!("retry run 2{steps}"));
}

/// Releases the stored error of an order with the CLI, without `--erase-steps`.
fn release_key(database: &Database, order: &Order) -> Output {
    let listed = cli(database, &["list", "--server-errors", "--json"]);
    let mut records = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let record = records.find(|record| record["key"] == order.key()).unwrap();
    let field = |name: &str| record[name].as_str().unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_idempotency"));
    command.env("IDEMPOTENCY_STORE", database.url());
    command.args(["release", field("key"), "--scope", field("scope"), "--attempt", field("attempt_id"), "--yes"]);
    command.output().unwrap()
}
