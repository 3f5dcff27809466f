//! The payments example keeps working on databases that its released versions filled.

use http::Request;
use serde_json::{Value, json};
use support::sockets::{Answer, Http, Version};

use super::{
    dumps::{Database, sql_stores},
    orders::{assert_replays, describe},
    program::{Instance, add_golden, read_golden, released, releases, to_dump},
};

const PAYMENTS: &str = env!("CARGO_BIN_EXE_payments");
const ACCOUNT: Option<&str> = Some("Bearer sk_anna");

#[tokio::test]
async fn the_example_replays_the_payments_of_each_release_and_takes_new_ones() {
    for release in releases() {
        for store in sql_stores() {
            let golden = |extension| read_golden(release, &format!("payments-{store}.{extension}"));
            let (responses, mut charges): ([String; 3], Vec<Value>) = serde_json::from_str(&golden("json")).unwrap();
            let database = Database::load(store, &golden("dump")).await;
            if release == "0.1.0" {
                // The example cannot read that version's ledger, but the keys beside it still have to replay.
                database.pool().await.run("drop table charges").await;
                charges.clear();
            }
            let example = start(PAYMENTS, &database);
            for (number, first) in responses.iter().enumerate() {
                assert_replays(pay(&example, number).await, first);
            }
            let new = pay(&example, 3).await;
            assert!(new.status == 201 && !new.is_replay(), "{new:?}");
            charges.push(serde_json::from_slice(&new.body).unwrap());

            drop(example);
            let example = start(PAYMENTS, &database);
            assert_replays(pay(&example, 3).await, &describe(new));
            assert_eq!(get(&example, "/v1/charges").await, json!(charges));
            for charge in charges {
                assert_eq!(get(&example, &format!("/v1/charges/{}", charge["id"].as_str().unwrap())).await, charge);
            }
        }
    }
}

/// The example runs in transactional mode. Only its accounts have a scope, which a gradual deployment needs.
#[tokio::test]
#[ignore = "needs scripts/build-previous-release"]
async fn the_previous_release_shares_its_payments_in_both_directions() {
    for store in sql_stores() {
        let database = Database::empty(store).await;
        let both = [PAYMENTS, &released("payments")].map(|program| start(program, &database));
        for number in 0..2 {
            let first = describe(pay_as(&both[number], number, ACCOUNT).await);
            assert_replays(pay_as(&both[1 - number], number, ACCOUNT).await, &first);
        }
        let of_guest = describe(pay(&both[1], 2).await);
        assert_replays(pay(&both[0], 2).await, &of_guest);
        for example in &both {
            assert_eq!(get(example, "/v1/charges").await.as_array().unwrap().len(), 3);
        }
    }
}

#[tokio::test]
#[ignore = "writes golden data, as RELEASING.md describes"]
async fn add_missing_dumps() {
    let (release, program) = to_dump("payments", PAYMENTS);
    for store in sql_stores() {
        let database = Database::empty(store).await;
        let example = start(&program, &database);
        let responses = [pay(&example, 0).await, pay(&example, 1).await, pay(&example, 2).await];
        assert!(responses.iter().all(|response| response.status == 201), "{responses:?}");
        let seen = json!([responses.map(describe), get(&example, "/v1/charges").await]);
        drop(example);
        add_golden(release, &format!("payments-{store}.json"), &format!("{seen:#}\n"));
        add_golden(release, &format!("payments-{store}.dump"), &database.dump());
    }
}

fn start(program: &str, database: &Database) -> Instance {
    Instance::start(program, &["--listen", "127.0.0.1:0", "--store", &database.url()])
}

async fn pay(example: &Instance, number: usize) -> Answer {
    pay_as(example, number, None).await
}

async fn pay_as(example: &Instance, number: usize, credentials: Option<&str>) -> Answer {
    let order = json!({ "amount": 1999 + number, "currency": "EUR", "customer_id": "cus_'7\"" });
    let request = Request::post(format!("{}/v1/charges", example.url))
        .header("idempotency-key", format!("payment-{number}"))
        .header("content-type", "application/json");
    let request = credentials.into_iter().fold(request, |head, value| head.header("authorization", value));
    Http::new(Version::Http1).send(request.body(order.to_string().into()).unwrap()).await.unwrap()
}

async fn get(example: &Instance, path: &str) -> Value {
    let request = Request::get(format!("{}{path}", example.url)).body("".into()).unwrap();
    serde_json::from_slice(&Http::new(Version::Http1).send(request).await.unwrap().body).unwrap()
}
