//! What 0.1.6 began to store keeps its meaning: marks of stuck keys, attempt IDs, step flags and nested results.

use std::collections::BTreeMap;

use support::calls::until;

use super::{
    dumps::{Database, STORES},
    orders::{Order, report},
    program::{Instance, SHOP, add_golden, is_since, read_golden, released, releases_after, to_dump},
};

/// The options of a payout whose charge fails, what happens next, and the start of its listing afterwards.
type Case = (&'static str, &'static str, &'static str);

/// The attempt ID that an operator has seen after each first attempt, by the key of its order.
type Lookups = BTreeMap<String, String>;

/// A recovery scan marks these. The last one has no recovery function.
const STUCK: [Case; 4] = [
    ("refuse scoped payout-blocked", "", "attempt 2, blocked, flags [b], lookup valid"),
    ("scoped payout-old", "", "attempt 2, step-too-old, flags [b], lookup valid"),
    ("scoped payout-mistyped", "settle-step", "attempt 3, wrong-result, flags [b], lookup valid"),
    ("scoped resumable payout", "fail-again", "attempt 2, no-recovery, flags [], lookup outdated"),
];

const RETRACTED: Case =
    ("refuse scoped payout-retracted", "retract-step", "attempt 2, forever, flags [e], lookup valid, dated");
const NESTED: Case = ("scoped payout-nested", "", "attempt 1, 100 years, flags [], lookup valid");
/// A resumable layer inside a plain one has started steps only up to 0.2.0.
const STACKED: Case = ("scoped payout-stacked", "", "attempt 1, 100 years, flags [k], lookup valid");

/// Directs an operation to the nested key.
const MAIL: [(&str, &str); 1] = [("idempotency-key", "mail")];

#[tokio::test(flavor = "multi_thread")]
async fn stuck_keys_attempt_ids_and_nested_results_of_0_1_6_and_later_keep_their_meaning() {
    for store in STORES {
        // Today's shop is a writer too. Only Redis can be dumped without tools that the regular tests do not require.
        let (database, lookups) = write(SHOP, store).await;
        let database = if *store == "redis" { Database::load(store, &database.dump()).await } else { database };
        assert_understood(&database, &lookups).await;

        for release in releases_after("0.1.5") {
            let golden = |extension| read_golden(release, &format!("payouts-{store}.{extension}"));
            let lookups = serde_json::from_str(&golden("json")).unwrap();
            assert_understood(&Database::load(store, &golden("dump")).await, &lookups).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_inner_layer_alone_finishes_a_stacked_record_of_0_1_6_to_0_2_0() {
    for store in STORES {
        for release in releases_after("0.1.5").into_iter().filter(|release| is_since("0.2.0", release)) {
            let golden = |extension| read_golden(release, &format!("payouts-{store}.{extension}"));
            let database = Database::load(store, &golden("dump")).await;
            let shop = Instance::start(SHOP, &[&database.url()]);
            let listed = list(&shop, STACKED, &serde_json::from_str(&golden("json")).unwrap()).await;
            assert!(listed.starts_with(STACKED.2), "{release}: {listed}");

            // The plain outer layer stores neither of these errors over the unresolved step.
            let order = order(STACKED);
            assert_eq!(order.retry(&shop, &[("x-ending", "forbidden")]).await.status, 503, "{release}");
            assert_eq!(order.retry(&shop, &[]).await.problem(), "unguarded", "{release}");

            let retry = order.retry(&shop, &[("x-options", "scoped payout-stacked alone unsearched")]).await;
            assert_eq!(report(&retry), "payout first, charge retry", "{release}");
        }
    }
}

/// Only the link next to a copy lets `forget` find that copy.
#[tokio::test(flavor = "multi_thread")]
async fn forget_finds_the_nested_copies_of_0_1_7_and_later() {
    for store in STORES {
        let mut databases = vec![Database::empty(store).await];
        let shop = Instance::start(SHOP, &[&databases[0].url(), "--migrate", "--receipts"]);
        assert_eq!(order(NESTED).first(&shop).await.status, 502);
        for release in releases_after("0.1.6") {
            databases.push(Database::load(store, &read_golden(release, &format!("payouts-{store}.dump"))).await);
        }
        for database in databases {
            let shop = Instance::start(SHOP, &[&database.url()]);
            assert_eq!(operate(&shop, NESTED, "forget", &MAIL).await, "Done");
            assert_eq!(report(&order(NESTED).retry(&shop, &[]).await), "payout first, mail retry, charge retry");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_and_this_version_share_nested_results() {
    let old = released("shop");
    // The programs that make the first attempts, the operation of today's shop, and the program that finishes.
    let cases: [(&[&str], _, &str, _); 5] = [
        (&[&old], "expire", SHOP, "first"),
        (&[SHOP], "expire", &old, "first"),
        (&[SHOP], "forget", &old, "retry"),
        (&[SHOP, &old], "forget", SHOP, "retry"),
        (&[&old, SHOP], "forget", SHOP, "retry"),
    ];
    for store in STORES {
        for (writers, operation, finisher, mail) in cases {
            let database = Database::empty(store).await;
            let start = |program| Instance::start(program, &[&database.url(), "--migrate", "--receipts"]);
            for writer in writers {
                assert_eq!(order(NESTED).first(&start(writer)).await.status, 502);
            }
            operate(&start(SHOP), NESTED, operation, &MAIL).await;
            let retry = order(NESTED).retry(&start(finisher), &[]).await;
            let expected = format!("payout first, mail {mail}, charge retry");
            assert_eq!(report(&retry), expected, "{store}: {writers:?}, {operation}, {finisher}");
        }
    }
}

/// Golden files never change, so today's shop first shows that the scenario survives a dump and a load.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    for store in STORES {
        let (database, lookups) = write(SHOP, store).await;
        assert_understood(&Database::load(store, &database.dump()).await, &lookups).await;

        let (release, program) = to_dump("shop", SHOP);
        let (database, lookups) = write(&program, store).await;
        let lookups = serde_json::to_string_pretty(&lookups).unwrap() + "\n";
        add_golden(release, &format!("payouts-{store}.dump"), &database.dump());
        add_golden(release, &format!("payouts-{store}.json"), &lookups);
    }
}

async fn write(program: &str, store: &str) -> (Database, Lookups) {
    let database = Database::empty(store).await;
    let shop = Instance::start(program, &[&database.url(), "--migrate", "--receipts"]);
    let mut lookups = Lookups::new();
    for case in all_cases() {
        let order = order(case);
        assert_eq!(order.first(&shop).await.status, 502, "{case:?}");
        lookups.insert(order.key(), operate(&shop, case, "attempt-id", &[]).await);
        match case.1 {
            "" => {}
            "fail-again" => assert_eq!(order.first(&shop).await.status, 502, "{case:?}"),
            operation => assert_eq!(operate(&shop, case, operation, &[]).await, "Done", "{case:?}"),
        }
    }
    for case in STUCK {
        operate(&shop, case, "search", &[("x-options", format!("{} impatient", case.0).as_str())]).await;
    }
    for case in STUCK {
        let is_marked = || async { list(&shop, case, &lookups).await.starts_with(case.2).then_some(()) };
        until(&format!("the scan has marked {case:?}"), is_marked).await;
    }
    (database, lookups)
}

/// This shop runs no recovery scan, so it can only have read the marks.
async fn assert_understood(database: &Database, lookups: &Lookups) {
    let shop = Instance::start(SHOP, &[&database.url()]);
    for case in all_cases() {
        let listed = list(&shop, case, lookups).await;
        assert!(listed.starts_with(case.2), "{case:?}: {listed}");
    }

    // Without its own key, only the copy of its result keeps the nested work from running again.
    assert_eq!(operate(&shop, NESTED, "is-nested", &MAIL).await, "true");
    assert_eq!(operate(&shop, NESTED, "expire", &MAIL).await, "Applied");

    for case in STUCK {
        assert_eq!(operate(&shop, case, "retract-step", &[]).await, "Done", "{case:?}");
    }
    for case in all_cases() {
        let mail = if case == NESTED { ", mail first" } else { "" };
        let retry = order(case).retry(&shop, &[]).await;
        assert_eq!(report(&retry), format!("payout first{mail}, charge retry"), "{case:?}");
    }
}

fn all_cases() -> Vec<Case> {
    [&STUCK[..], &[RETRACTED, NESTED]].concat()
}

fn order((options, _, _): Case) -> Order {
    Order::new(&format!("{options} unsearched"), "failed")
}

async fn list(shop: &Instance, case: Case, lookups: &Lookups) -> String {
    let listed = operate(shop, case, "list", &[("x-attempt-id", lookups[&order(case).key()].as_str())]).await;
    println!("{}: {listed}", case.0);
    listed
}

async fn operate(shop: &Instance, case: Case, operation: &str, headers: &[(&'static str, &str)]) -> String {
    let mut all = vec![("x-operation", operation)];
    all.extend(headers.iter().copied());
    order(case).retry(shop, &all).await.text().to_owned()
}
