//! 0.2.0 has started steps and commits under a plain layer, and under a resumable layer inside a plain one. Today's
//! layers refuse to start such work, but have to finish it.

use super::{
    dumps::{Database, STORES},
    orders::{Order, Responses, assert_replays, describe, report},
    program::{Instance, SHOP, read_golden},
};

/// The options of the first attempt, and where it fails or is killed.
const CASES: [(&str, &str); 9] = [
    ("plain", "step-fails"),
    ("recommended", "in-step"),
    ("encrypted", "in-step"),
    ("receipts", "step-fails"),
    ("stacked resumable", "step-fails"),
    ("stacked resumable receipts", "in-step"),
    // Only the receipt knows of the debit.
    ("receipts", "after-commit"),
    ("encrypted receipts", "after-commit"),
    ("stacked resumable receipts", "after-commit"),
];

/// The dumps have one record for each case, and `debits.json` has the key that its first attempt gave the gateway.
#[tokio::test(flavor = "multi_thread")]
async fn a_plain_or_a_resumable_layer_finishes_the_plain_and_stacked_steps_of_0_2_0() {
    let keys: Responses = serde_json::from_str(&read_golden("0.2.0", "debits.json")).unwrap();
    for (store, mode) in STORES.iter().flat_map(|store| [(store, "plain"), (store, "resumable")]) {
        let has_receipts = *store != "redis";
        let cases = CASES.into_iter().filter(|(options, _)| has_receipts || !options.contains("receipts"));
        let database = Database::load(store, &read_golden("0.2.0", &format!("debits-{store}.dump"))).await;
        let new = start(SHOP, &database);
        let mut debits = Vec::new();
        for (options, ending) in cases {
            let order = Order::new(&with_shared_options(options), ending);
            let first_key = &keys[&order.key()];
            let context = format!("{mode}: {}", order.key());
            if options.contains("stacked") {
                assert_eq!(order.retry(&new, &[]).await.problem(), "unguarded", "{context}");
            }
            let alone = with_shared_options(&format!("{mode} {}", options.replace("stacked resumable", "")));
            // The first retry fails too, and must not make the record look like new work.
            let failed = order.retry(&new, &[("x-options", &alone), ("x-ending", "step-fails")]).await;
            assert_eq!(failed.status, 503, "{context}: {failed:?}");
            let key = report(&failed);
            assert!(first_key.is_empty() || key == *first_key, "{context}: {first_key} has become {key}");

            let last = order.retry(&new, &[("x-options", &alone)]).await;
            let debited_by = if options.contains("receipts") { "first" } else { "nobody" };
            assert_eq!(report(&last), format!("debit {debited_by}, ship {key}"), "{context}");
            assert_replays(order.retry(&new, &[("x-options", &alone)]).await, &describe(last));
            debits.extend(options.contains("receipts").then(|| order.key()));
        }
        debits.sort();
        assert_eq!(database.bookings().await.unwrap_or_default(), debits);
    }
}

fn with_shared_options(options: &str) -> String {
    format!("{options} scoped debit short-lease wait")
}

fn start(program: &str, database: &Database) -> Instance {
    Instance::start(program, &[&database.url(), "--migrate", "--receipts"])
}
