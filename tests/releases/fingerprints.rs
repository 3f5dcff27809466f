//! Requests whose fingerprints have changed after 0.2.0: those that a proxy describes, multipart forms and gzip bodies.
//! The records that each release has stored for them keep working.

use std::collections::BTreeMap;

use http::Request;
use support::sockets::Answer;

use super::{
    dumps::{Database, STORES},
    orders::{Responses, assert_replays, describe, report},
    program::{Instance, SHOP, add_golden, read_golden, released, releases, releases_after, releases_since, to_dump},
};

/// The options of the shop, and the features of a request whose fingerprint has changed.
const CHANGED: [(&str, &str); 16] = [
    ("plain", "subject"),
    ("plain", "subject domain"),
    ("plain", "mesh"),
    ("plain", "deployment"),
    ("plain", "address domain"),
    ("plain", "multipart"),
    ("plain", "gzip"),
    ("plain", "gzip form"),
    ("scoped", "multipart"),
    ("scoped encrypted", "gzip"),
    ("encrypted", "subject mesh deployment address domain multipart"),
    ("header", "subject multipart"),
    ("parts", "mesh multipart"),
    ("custom", "subject"),
    ("meaning", "subject multipart"),
    ("agentic", "gzip"),
];

/// The same for requests that 0.2.0 and later releases can share.
const UNCHANGED: [(&str, &str); 8] = [
    ("plain", "json"),
    ("plain", "domain"),
    ("plain", "charset"),
    ("plain", "form charset"),
    ("plain", "certificate"),
    ("scoped", "subject mesh deployment address"),
    ("parts", "multipart"),
    ("fields-webhook", "json"),
];

#[derive(Debug, Clone, Copy)]
struct Case {
    options: &'static str,
    features: &'static str,
    ending: &'static str,
}

/// How a request differs from the first one with its key.
#[derive(Clone, Copy, PartialEq)]
enum Differs {
    Not,
    /// It is encoded anew, and passes other proxies.
    InItsWay,
    InItsAmount,
    InItsSubject,
}

#[tokio::test]
async fn records_of_0_2_0_and_later_are_replayed_or_resumed_with_their_step_keys() {
    for release in releases_since("0.2.0") {
        for store in STORES {
            let (shop, _database, first) = load(release, store).await;
            for case in cases() {
                if !case.options.contains("webhook") {
                    assert_rejected(case.retry(&shop, Differs::InItsAmount).await, case);
                }
                case.assert_continued(&shop, Differs::Not, &first[&case.key()]).await;
            }
        }
    }
}

#[tokio::test]
async fn a_record_after_0_2_0_matches_a_retry_that_is_encoded_anew_and_passes_other_proxies() {
    for release in releases_after("0.2.0") {
        let (shop, _database, first) = load(release, "sqlite").await;
        for case in cases().filter(|case| case.options != "parts") {
            case.assert_continued(&shop, Differs::InItsWay, &first[&case.key()]).await;
        }
    }
}

#[tokio::test]
async fn no_other_subject_gets_a_record_after_0_2_0() {
    for release in releases_after("0.2.0") {
        for store in STORES {
            let (shop, _database, _) = load(release, store).await;
            for case in cases().filter(|case| case.is_unscoped()) {
                assert_rejected(case.retry(&shop, Differs::InItsSubject).await, case);
            }
        }
    }
}

/// The responses have the step keys, which cover the keyed fingerprints too.
#[tokio::test]
async fn new_records_have_the_fingerprints_of_the_newest_golden_data() {
    let (_shop, old, first) = load(releases().last().unwrap(), "sqlite").await;
    let (new, responses) = write(SHOP, "sqlite").await;
    assert_eq!(responses, first);
    // Encrypted records have a random nonce.
    let plain = |records: Vec<String>| Vec::from_iter(records.into_iter().filter(|line| !line.contains("encrypted")));
    assert_eq!(plain(new.records().await), plain(old.records().await));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_recognizes_each_fingerprint_of_this_version() {
    let (database, first) = write(SHOP, "sqlite").await;
    let old = Instance::start(&released("shop"), &[&database.url()]);
    for case in cases() {
        case.assert_continued(&old, Differs::Not, &first[&case.key()]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("shop", SHOP);
    for store in STORES {
        let (database, responses) = write(&program, store).await;
        let responses = serde_json::to_string_pretty(&responses).unwrap() + "\n";
        add_golden(release, &format!("fingerprints-{store}.dump"), &database.dump());
        add_golden(release, "fingerprints.json", &responses);
        assert_eq!(responses, read_golden(release, "fingerprints.json"), "all stores give the same responses");
    }
}

fn cases() -> impl Iterator<Item = Case> {
    let both = |(options, features)| ["paid", "interrupted"].map(|ending| Case { options, features, ending });
    CHANGED.into_iter().chain(UNCHANGED).flat_map(both)
}

/// Lets a program store each case, and returns its responses.
async fn write(program: &str, store: &str) -> (Database, Responses) {
    let database = Database::empty(store).await;
    let shop = Instance::start(program, &[&database.url(), "--migrate"]);
    let mut responses = Responses::new();
    for case in cases() {
        let first = case.send(&shop, Differs::Not, [("x-note", "first"), ("x-ending", case.ending)]).await;
        responses.insert(case.key(), if case.ending == "paid" { describe(first) } else { report(&first) });
    }
    (database, responses)
}

async fn load(release: &str, store: &str) -> (Instance, Database, Responses) {
    let database = Database::load(store, &read_golden(release, &format!("fingerprints-{store}.dump"))).await;
    let first = serde_json::from_str(&read_golden(release, "fingerprints.json")).unwrap();
    (Instance::start(SHOP, &[&database.url()]), database, first)
}

#[track_caller]
fn assert_rejected(response: Answer, case: Case) {
    let code = if case.options == "agentic" { "idempotency_conflict" } else { "key-reused" };
    assert!(response.status.is_client_error() && response.text().contains(code), "{case:?}: {response:?}");
}

impl Case {
    fn key(self) -> String {
        format!("{}/{}/{}", self.options, self.features, self.ending).replace(' ', "-")
    }

    fn is_unscoped(self) -> bool {
        !["scoped", "agentic", "webhook"].iter().any(|word| self.options.contains(word))
    }

    /// Checks that a retry gets the first response, or that two takeovers send the step keys of the first run.
    async fn assert_continued(self, shop: &Instance, differs: Differs, first: &str) {
        if self.ending == "paid" {
            return assert_replays(self.retry(shop, differs).await, first);
        }
        let steps = first.strip_prefix("first run 1").unwrap();
        let second = self.send(shop, differs, [("x-note", "retry"), ("x-ending", "interrupted")]).await;
        assert_eq!(report(&second), format!("retry run 2{steps}"), "{self:?}");
        let third = self.retry(shop, differs).await;
        assert_eq!(report(&third), format!("retry run 3{steps}"), "{self:?}");
        assert_replays(self.retry(shop, Differs::Not).await, &describe(third));
    }

    async fn retry(self, shop: &Instance, differs: Differs) -> Answer {
        self.send(shop, differs, [("x-note", "retry"), ("x-ending", "paid")]).await
    }

    async fn send(self, shop: &Instance, differs: Differs, lines: [(&'static str, &str); 2]) -> Answer {
        let way = if differs == Differs::InItsWay { 2 } else { 1 };
        let (content_type, body) = self.body(way, if differs == Differs::InItsAmount { 2999 } else { 1999 });
        let mut headers = BTreeMap::from([
            ("accept", "*/*".to_owned()),
            ("content-type", content_type),
            ("idempotency-key", self.key()),
            ("x-options", format!("{} rerun steps", self.options)),
            ("x-tenant", "alice".to_owned()),
        ]);
        headers.extend(lines.map(|(name, value)| (name, value.to_owned())));
        headers.extend(self.features.split(' ').filter_map(|feature| header(feature, way)));
        if differs == Differs::InItsSubject {
            headers.insert("ssl-client-subject-dn", "CN=globex".to_owned());
        }
        let head = Request::post(format!("{}/charges", shop.url));
        let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
        shop.http.send(head.body(body.into()).unwrap()).await.unwrap()
    }

    /// Returns the type and the body.
    fn body(self, way: u8, amount: u32) -> (String, Vec<u8>) {
        let has = |feature| self.features.contains(feature);
        let (kind, text) = if has("multipart") {
            let part =
                |(name, value)| format!("--cut\r\ncontent-disposition: form-data; name={name}\r\n\r\n{value}\r\n");
            let mut parts = [("to", 7), ("amount", amount)].map(part);
            parts.rotate_left(usize::from(way) - 1);
            ("multipart/form-data; boundary=cut", parts.concat() + "--cut--\r\n")
        } else if has("form") {
            ("application/x-www-form-urlencoded", format!("to=%C3%A9+x%2+%2B%&amount={amount}"))
        } else {
            ("application/json", format!(r#"{{ "id": "{}", "coupon": "none", "amount": {amount} }}"#, self.key()))
        };
        let kind = if has("charset") { format!("{kind}; charset=UTF-8") } else { kind.to_owned() };
        (kind, if has("gzip") { gzip(way, text.as_bytes()) } else { text.into() })
    }
}

fn header(feature: &str, way: u8) -> Option<(&'static str, String)> {
    let workload = r#"Subject="";URI=spiffe://cluster.local/ns/istio-system/sa/gateway"#;
    Some(match feature {
        "subject" => ("ssl-client-subject-dn", "CN=acme".to_owned()),
        "domain" => ("x-forwarded-host", "api.shop.example".to_owned()),
        "mesh" => ("x-forwarded-client-cert", format!("By=spiffe://cluster.local/api;Hash={way};{workload}")),
        "certificate" => ("x-forwarded-client-cert", r#"Hash=7;Subject="CN=a,O=b";URI=,Hash=8"#.to_owned()),
        "deployment" => ("x-site-deployment-id", format!("shop-{way}")),
        "address" => ("x-appengine-user-ip", format!("192.0.2.{way}")),
        "gzip" => ("content-encoding", "gzip".to_owned()),
        _ => return None,
    })
}

/// Writes one uncompressed block, so that the bytes do not depend on the version of a library.
fn gzip(time: u8, data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(data.len()).unwrap();
    let head = [&[0x1f, 0x8b, 8, 0, time, 0, 0, 0, 0, 3, 1][..], &length.to_le_bytes(), &(!length).to_le_bytes()];
    [&head.concat(), data, &crc32fast::hash(data).to_le_bytes(), &u32::from(length).to_le_bytes()].concat()
}
