//! Checks what `CHANGELOG.md` says about rolling back, by running the previous release.

use std::process::Command;

use serde_json::Value;
use support::{calls::until, sockets::Answer};

use super::{
    dumps::{Database, STORES},
    orders::{Order, assert_blocked, assert_replays, bookings_of, describe, report},
    program::{Instance, SHOP, released},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_continue_each_others_resumable_runs() {
    let kinds = ["scoped resumable", "scoped encrypted resumable", "once scoped resumable"];
    let orders = kinds.map(|kind| Order::new(&format!("{kind} items receipts short-lease wait"), "stuck"));
    for store in STORES {
        let old = released("shop");
        for [one, other] in [[&old, SHOP], [SHOP, &old]] {
            let database = Database::empty(store).await;
            let (shop, mut results) = (start(one, &database), Vec::new());
            for order in &orders {
                let run = order.leave_running(&shop);
                let run = run.strip_prefix("first run 1").unwrap();
                results.push(run.strip_suffix("; ran price, pay, choice, label").unwrap().to_owned());
            }
            drop(shop);
            let shop = start(other, &database);
            for (order, results) in orders.iter().zip(&results) {
                assert_eq!(report(&order.retry(&shop, &[]).await), format!("retry run 2{results}; ran c, confirm"));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_resumes_a_step_that_an_operator_has_settled_or_retracted() {
    for store in &["postgres", "sqlite"] {
        let database = Database::empty(store).await;
        let old = start(&released("shop"), &database);
        for (command, charged_by) in
            [(&["settle-step", "--result", r#""hand ch_1""#][..], "hand"), (&["retract-step"], "retry")]
        {
            let order = Order::new(&format!("scoped recommended steps {charged_by}"), "in-first-step");
            order.first(&old).await;
            let listed = cli(&database, &["list", "--half-done", "--json"]);
            let listed: Value = serde_json::from_str(listed.lines().next().unwrap()).unwrap();
            let [key, scope, sent] =
                [&listed["key"], &listed["scope"], &listed["unfinished"][0]["key"]].map(|it| it.as_str().unwrap());
            let attempt = listed["attempt_id"].as_str().unwrap();
            cli(&database, &[command, &[key, "charge", "--scope", scope, "--attempt", attempt, "--yes"]].concat());
            let (retry, id) = (report(&order.retry(&old, &[]).await), if charged_by == "hand" { "ch_1" } else { sent });
            assert!(retry.starts_with(&format!("retry run 3, charge {charged_by} {id}")), "{retry}");
        }
    }
}

/// Each instance migrates and checks the tables that the one before it has filled.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_continue_each_others_killed_runs() {
    let kinds = ["plain", "scoped encrypted", "once", "scoped recommended", "recoverable commit-item"];
    let old = released("shop");
    let order = |kind| Order::new(&format!("{kind} items receipts steps short-lease wait"), "stuck");
    let orders = Vec::from_iter(kinds.iter().map(order));
    for store in STORES {
        for [one, other] in [[&old, SHOP], [SHOP, &old]] {
            let database = Database::empty(store).await;
            println!("{one} is killed first");
            let (shop, mut results) = (start(one, &database), Vec::new());
            for order in &orders {
                let run = order.leave_running(&shop);
                let run = run.strip_prefix("first run 1").unwrap();
                results.push(run.strip_suffix("; ran gone, a, b é, book, seat").unwrap().to_owned());
            }
            drop(shop);

            let shop = start(other, &database);
            for (order, results) in orders.iter().zip(&results) {
                let run = order.leave_retry_running(&shop);
                assert_eq!(run, format!("retry run 2{results}; ran c, confirm"));
            }
            drop(shop);

            let shops = [one, other].map(|program| start(program, &database));
            for (order, results) in orders.iter().zip(&results) {
                let last = order.retry(&shops[0], &[]).await;
                assert_eq!(report(&last), format!("retry run 3{results}; ran "));
                assert_replays(order.retry(&shops[1], &[]).await, &describe(last));
            }
            assert_booked_once(&database, &orders).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_continues_the_interrupted_runs_of_this_version() {
    for store in STORES {
        let (database, new, old) = both_versions(store).await;
        let options = ["scoped semantic recommended", "scoped extracted-scope", "recoverable", "commit-item"];
        let orders = options.map(|options| Order::new(&format!("{options} items receipts steps"), "interrupted"));
        for order in &orders {
            let first = report(&order.first(&new).await);
            let results = first.strip_prefix("first run 1").unwrap().split(';').next().unwrap();
            assert_eq!(report(&order.retry(&old, &[]).await), format!("retry run 2{results}; ran c, confirm"));
        }
        assert_booked_once(&database, &orders).await;

        for ending in ["in-first-step", "before-any-step", "name-twice"] {
            let order = Order::new("scoped semantic recommended steps", ending);
            let first = report(&order.first(&new).await);
            let retry = order.retry(&old, &[]).await;
            match ending {
                // A step that was interrupted reports its key.
                "in-first-step" => {
                    assert!(report(&retry).starts_with(&format!("retry run 2, charge retry {first}")), "{retry:?}");
                }
                "before-any-step" => assert_blocked(retry, false, ending),
                // The result is void, so the shop panics.
                _ => assert!(retry.status == 418 && retry.text().contains("Changed("), "{retry:?}"),
            }
        }

        if *store != "redis" {
            // The encryption of a response depends on the token.
            let order = Order::new("encrypted", "rolled-back");
            let first = order.first(&new).await;
            assert_eq!(report(&first), "first run 1");
            assert_replays(order.retry(&old, &[]).await, &describe(first));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_runs_a_forgotten_key_again_but_no_erased_one() {
    for store in STORES {
        let (_database, new, old) = both_versions(store).await;
        let marked = Order::new("status-only", "paid");
        assert_eq!(marked.first(&new).await.status, 201);
        assert_eq!(marked.retry(&old, &[]).await.problem(), "not-replayable");

        for order in ["scoped", "scoped encrypted"].map(|options| Order::new(options, "paid")) {
            assert_eq!(order.first(&old).await.status, 201);
            assert_eq!(order.retry(&new, &[("x-operation", "erase")]).await.text(), "Done");
            assert_eq!(order.retry(&old, &[]).await.problem(), "not-replayable");
            assert_eq!(order.retry(&new, &[("x-operation", "forget")]).await.text(), "Done");
            assert_eq!(report(&order.retry(&old, &[]).await), "retry run 1");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_sees_that_a_recovery_has_begun() {
    let (_database, new, old) = both_versions("sqlite").await;
    let order = Order::new("scoped recovering steps short-lease", "interrupted");
    assert!(report(&order.first(&new).await).starts_with("first run 1"));
    assert_eq!(new.running.next_line().unwrap(), "refunding");
    drop(new);
    let status = async || order.retry(&old, &[("x-options", "scoped"), ("x-operation", "status")]).await;
    until("the lease has ended", async || status().await.text().starts_with("Interrupted").then_some(())).await;
    let retry = order.retry(&old, &[("x-options", "scoped steps")]).await;
    assert!(retry.status == 409 && retry.text().contains("in-flight"), "{retry:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_shares_a_table_with_keyed_fingerprints_and_no_step_changes_its_key() {
    const KEYED: &str = "scoped encrypted recommended keyed steps";
    let order = |name| Order::new(&format!("{KEYED} {name}"), "in-first-step");
    let assert_resumed = |retry: &Answer, sent: &str| {
        assert!(report(retry).starts_with(&format!("retry run 2, charge retry {sent},")), "{sent}: {retry:?}");
    };
    for store in STORES {
        let (_database, new, old) = both_versions(store).await;

        let from_old = order("from-old");
        let sent = report(&from_old.first(&old).await);
        let retry = from_old.retry(&new, &[]).await;
        assert_resumed(&retry, &sent);
        assert_replays(from_old.retry(&old, &[]).await, &describe(retry));

        let from_new = order("from-new");
        let sent = report(&from_new.first(&new).await);
        assert_resumed(
            &from_new.retry(&new, &[("x-options", "scoped encrypted rotated recommended steps")]).await,
            &sent,
        );

        let recovered = order("recharging unsearched");
        let sent = report(&recovered.first(&new).await);
        recovered.retry(&old, &[("x-options", &format!("{KEYED} recharging")), ("x-operation", "search")]).await;
        let status = async || recovered.retry(&new, &[("x-operation", "status")]).await;
        until("it is recovered", async || status().await.text().starts_with("Completed").then_some(())).await;
        assert_eq!(recovered.retry(&new, &[]).await.text(), format!("recovered {sent}"));
    }
}

const SCOPED: [&str; 4] = ["scoped", "scoped recommended", "scoped encrypted", "scoped encrypted recommended"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_reruns_a_record_only_if_its_end_mark_asks_for_that() {
    for store in STORES {
        let (_database, new, old) = both_versions(store).await;
        for options in SCOPED {
            let order = Order::new(options, "asks-for-rerun");
            order.first(&new).await;
            let retry = order.retry(&old, &[]).await;
            assert_eq!(report(&retry), "retry run 2", "{}", order.key());
            assert_replays(order.retry(&new, &[]).await, &describe(retry));

            for order in ["interrupted", "only-decided"].map(|ending| Order::new(options, ending)) {
                order.first(&new).await;
                assert_blocked(order.retry(&old, &[]).await, false, &order.key());
            }

            // The mark that has allowed the second run does not allow a third.
            let order = Order::new(&format!("{options} twice"), "asks-for-rerun");
            order.first(&new).await;
            assert_eq!(report(&order.retry(&old, &[("x-ending", "interrupted")]).await), "retry run 2");
            assert_blocked(order.retry(&new, &[]).await, false, &order.key());
        }
    }
}

/// Runs a command of today's CLI that has to succeed without a warning, and returns its output.
pub(super) fn cli(database: &Database, arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_idempotency"));
    let output = command.env("IDEMPOTENCY_STORE", database.url()).args(arguments).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn both_versions(store: &str) -> (Database, Instance, Instance) {
    let database = Database::empty(store).await;
    let (new, old) = (start(SHOP, &database), start(&released("shop"), &database));
    (database, new, old)
}

fn start(program: &str, database: &Database) -> Instance {
    Instance::start(program, &[&database.url(), "--migrate", "--receipts", "--check"])
}

async fn assert_booked_once(database: &Database, orders: &[Order]) {
    if let Some(entries) = database.bookings().await {
        assert_eq!(entries, bookings_of(orders));
    }
}
