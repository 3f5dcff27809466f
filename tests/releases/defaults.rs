//! The defaults of 0.2.0 changed fingerprints, and added marks to tokens and step lists. Older records keep working.

use super::{
    dumps::STORES,
    orders::{Order, Responses, assert_replays, describe, report, retry_all},
    program::{Instance, SHOP, is_since, read_golden, releases, releases_since},
    records::load,
};

/// A proxy's headers, which versions up to 0.1.16 left out of their fingerprints.
pub(super) const TENANT: [(&str, &str); 2] = [("x-forwarded-host", "alice.example.com"), ("x-org-id", "7")];

/// The shop sets no fingerprinter for most orders, so it meets byte fingerprints, and unkeyed ones in an encrypted store.
#[tokio::test]
async fn records_before_0_2_0_match_a_retry_with_a_domain_and_a_tenant_header() {
    for release in releases().filter(|release| !is_since(release, "0.2.0")) {
        let first = serde_json::from_str(&read_golden(release, "shop.json")).unwrap();
        let database = load(release, "sqlite").await;
        let shop = Instance::start(SHOP, &[&database.url()]).behind_proxy();
        retry_all(release, &first, &shop, &shop).await;
    }
}

#[tokio::test]
async fn a_record_keeps_its_step_keys_through_takeovers_with_the_default_fingerprint() {
    for release in releases_since("0.1.1") {
        let first: Responses = serde_json::from_str(&read_golden(release, "shop.json")).unwrap();
        for store in STORES {
            let database = load(release, store).await;
            let shop = Instance::start(SHOP, &[&database.url()]);
            let shop = if is_since(release, "0.2.0") { shop } else { shop.behind_proxy() };
            let keyed = is_since(release, "0.1.8").then_some("encrypted keyed steps");
            for options in ["steps", "scoped encrypted steps"].into_iter().chain(keyed) {
                let order = Order::new(options, "interrupted");
                // This has the result of the finished step, and the key of the unfinished one.
                let steps = first[&order.key()].strip_prefix("first run 1").unwrap();
                let rotated = format!("{options} rotated");
                for (number, options) in [(2, options), (3, options), (4, &rotated)] {
                    let retry = order.retry(&shop, &[("x-options", options), ("x-ending", "interrupted")]).await;
                    assert_eq!(report(&retry), format!("retry run {number}{steps}"), "{release}: {options}");
                }
                let last = order.retry(&shop, &[("x-options", &rotated)]).await;
                assert_eq!(report(&last), format!("retry run 5{steps}"), "{release}: {options}");
                assert_replays(order.retry(&shop, &[("x-options", &rotated)]).await, &describe(last));
            }
        }
    }
}

/// Only the variant of its token distinguishes a record without a tenant from one of an older release.
#[tokio::test]
async fn no_other_tenant_gets_a_record_of_0_2_0_or_later() {
    for release in releases_since("0.2.0") {
        for store in STORES {
            let database = load(release, store).await;
            let shop = Instance::start(SHOP, &[&database.url()]);
            let taken_over = Order::new("steps", "interrupted");
            assert!(report(&taken_over.retry(&shop, &[]).await).starts_with("retry run 2"));
            let completed = ["plain", "plain encrypted", "tenant", "encrypted tenant"].map(|it| Order::new(it, "paid"));
            for order in completed.iter().chain([&taken_over]) {
                for other in [("x-forwarded-host", "bob.example.com"), ("x-org-id", "8")] {
                    assert_eq!(order.retry(&shop, &[other]).await.problem(), "key-reused", "{}", order.key());
                }
            }
        }
    }
}
