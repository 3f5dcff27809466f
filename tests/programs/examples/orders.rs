//! Orders in the payments example, which are booked or refunded after a crash without a retry.

use serde_json::{Value, json};
use support::{servers::wait_until, sqlite::Folder};

use super::program::{Answer, Example, JSON};

const CRASH: &str = "demo-crash: yes\r\n";

fn order(example: &Example, key: &str, refund: bool, lines: &str) -> Answer {
    let body = json!({ "amount": 1999, "currency": "EUR", "customer_id": key, "refund_if_interrupted": refund });
    example.send("POST /v1/orders", &format!("idempotency-key: {key}\r\n{lines}{JSON}"), &body.to_string())
}

fn crash_both(example: &Example) {
    assert_eq!([order(example, "book", false, CRASH).status, order(example, "refund", true, CRASH).status], [500; 2]);
}

fn check_that_both_are_recovered(example: &Example) {
    let find = |key: &str| example.get(&format!("/v1/orders/{key}")).json();
    wait_until("both are recovered", || find("book")["state"] == "booked" && find("refund")["state"] == "cancelled");
    let (booked, refunded) = (find("book")["response"].take(), find("refund")["response"].take());
    assert_eq!((&booked["customer_id"], &booked["amount"]), (&json!("book"), &json!(1999)));
    assert!(booked["attempt"].as_u64().unwrap() > 1 && refunded["refund"].as_str().unwrap().starts_with("re_"));

    let late = [order(example, "book", false, ""), order(example, "refund", true, "")];
    assert_eq!(late.map(|late| (late.status, late.json())), [(201, booked.clone()), (410, refunded)]);
    assert_eq!(example.ledger(), [booked]);
}

#[test]
fn an_order_that_crashes_after_its_charge_is_booked_or_refunded_without_a_retry() {
    let example = Example::start(&[]);
    crash_both(&example);
    check_that_both_are_recovered(&example);
}

#[test]
fn the_next_process_recovers_the_orders_of_one_that_was_killed() {
    let folder = Folder::new();
    let arguments = ["--store", &format!("sqlite:{}", folder.file().display()), "--lease-ms", "2000"];
    crash_both(&Example::start(&arguments));
    check_that_both_are_recovered(&Example::start(&arguments));
}

#[test]
fn an_order_that_does_not_crash_is_booked_once_and_a_bad_one_is_refused() {
    let example = Example::start(&[]);
    assert_eq!(example.send("POST /v1/orders", &format!("idempotency-key: a\r\n{JSON}"), "{}").status, 400);
    assert_eq!(example.get("/v1/orders/a").status, 404);
    assert_eq!(example.ledger(), [] as [Value; 0]);
    let first = order(&example, "a", true, "");
    assert!(first.is_first());
    assert_eq!(order(&example, "a", true, "").body, first.body);
    assert_eq!(example.ledger(), [first.json()]);
}
