//! Runs the whole table of `docs/reconciling.md` on the guide's charge, refund and payout, against a gateway that
//! forgets its keys and a webhook that reports late failures.

mod operator;
mod service;

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use self::operator::{Mistake, Operator};
use super::{
    Order, credit_wallet, email,
    gateway::Fault::{self, Down, LostReply, StoredError},
    new_customer, payout, request,
    shop::{Reply, WalletShop},
    sqlx,
};

/// A key, its route, the fault that interrupts it, the status that the gateway later gives the call, and the status
/// that a retry gets in the end.
type Case = (&'static str, &'static str, Fault, Option<&'static str>, u16);

const CASES: [Case; 21] = [
    ("charged", "/payments", LostReply, None, 200),
    ("mistyped", "/payments", LostReply, None, 200),
    ("declined", "/payments", LostReply, Some("failed"), 400),
    ("slow-charge", "/payments", LostReply, Some("pending"), 200),
    ("unsent-charge", "/payments", Down, None, 200),
    ("charge-error", "/payments", StoredError, None, 400),
    ("charged-with-error", "/payments", LostReply, Some("success"), 200),
    ("enclosed", "/bundles", LostReply, None, 200),
    ("around-decision", "/invoices", Down, None, 200),
    ("refunded", "/tickets", LostReply, None, 400),
    ("unsent-refund", "/tickets", Down, None, 400),
    ("failed-refund", "/tickets", LostReply, Some("failed"), 400),
    ("refund-error", "/tickets", StoredError, None, 400),
    ("paid", "/payouts", LostReply, Some("success"), 200),
    ("failed", "/payouts", LostReply, Some("failed"), 400),
    ("reversed", "/payouts", LostReply, Some("reversed"), 400),
    ("late-event", "/payouts", LostReply, Some("failed"), 400),
    ("reversed-later", "/payouts", LostReply, Some("success"), 200),
    ("slow-payout", "/payouts", LostReply, Some("pending"), 400),
    ("unsent-payout", "/payouts", Down, None, 200),
    ("payout-error", "/payouts", StoredError, None, 400),
];

/// The keys for which the table says to omit the line.
const OMITTED: [&str; 5] = ["around-decision", "failed-refund", "refund-error", "slow-charge", "slow-payout"];

/// A request that the outage has interrupted.
struct Interrupted {
    case: Case,
    customer: i64,
    /// The reference of the call, if the gateway has given it a status later.
    reference: Option<String>,
}

pub(super) async fn check(shop: impl AsyncFn() -> WalletShop) {
    the_table_of_the_runbook_creates_and_loses_no_money(shop().await).await;
    for (mistake, key) in [(Mistake::RetractsFailedCalls, "failed"), (Mistake::LooksUpListedKey, "paid")] {
        a_script_that_departs_from_the_table_pays_a_wallet_out_twice(shop().await, mistake, key).await;
    }
}

async fn the_table_of_the_runbook_creates_and_loses_no_money(mut shop: WalletShop) {
    shop.app = service::start(&shop, false).await;
    let mut all = Vec::new();
    for case in CASES {
        all.push(shop.interrupt(case).await);
    }
    // The charge of this key has finished, so it has no unresolved step.
    assert_eq!(shop.without_inserts("/payments", Some("unbooked")).await, 500);
    let fee_payer = new_customer(&shop.pool).await;
    assert!(shop.request("/fees", "fee", fee_payer).await.status >= 502);
    let note_writer = new_customer(&shop.pool).await;
    assert!(shop.request("/notes", "note", note_writer).await.status >= 502);
    let reference = |key| all.iter().find(|it| it.case.0 == key).unwrap().reference.as_deref().unwrap();
    for key in ["failed", "reversed"] {
        shop.report_failure(reference(key)).await;
    }
    shop.gateway.forget_keys();
    shop.gateway.ledger().errors.insert(reference("charged-with-error").into());

    let mut operator = Operator::new(&shop, None);
    let mut findings = operator.look_up(&operator.list()).await;
    findings.iter_mut().find(|finding| finding["key"] == "mistyped").unwrap()["result"] = json!("ch_7");
    operator.apply(&findings);
    // The table leaves this key to its client.
    assert!(findings.iter().all(|finding| finding["key"] != "note"));
    assert_eq!(shop.request("/notes", "note", note_writer).await.status, 200);
    let _recovering = shop.start_recoveries().await;
    reconcile(&mut operator, &OMITTED).await;

    // The calls that were in progress end, more events arrive, and the operator refunds by hand.
    shop.gateway.end(reference("slow-charge"), "success");
    shop.gateway.end(reference("slow-payout"), "failed");
    shop.gateway.end(reference("reversed-later"), "reversed");
    for key in ["failed", "late-event", "slow-payout", "reversed-later"] {
        shop.report_failure(reference(key)).await;
    }
    for key in ["failed-refund", "refund-error"] {
        let line = operator.line_of(key).await;
        let result = shop.refund_manually(&operator.result_of(&line, "steps", "charge")["Ok"]["reference"]).await;
        operator.settle_step(line, "refund", &result).await;
    }
    let line = operator.line_of("around-decision").await;
    let decision = operator.result_of(&line, "steps", "payment");
    shop.prepare_manually(&line["unfinished"][0]["key"], &decision).await;
    operator.settle_step(line, "prepare", &decision).await;
    reconcile(&mut operator, &[]).await;

    assert!(operator.unused_rows.is_empty(), "{:?}", operator.unused_rows);
    for Interrupted { case: (key, route, .., status), customer, .. } in &all {
        let retry = shop.request(route, key, *customer).await;
        assert_eq!((retry.status, retry.is_replay), (*status, true), "{key}");
        let (balance, sent) = shop.books(*customer).await;
        let is_paid_out = ["paid", "unsent-payout"].contains(key);
        assert_eq!((balance, sent), if is_paid_out { (0, 100) } else { (100, 0) }, "{key}");
    }
    let retry = shop.request("/fees", "fee", fee_payer).await;
    assert_eq!((retry.status, retry.is_replay, shop.books(fee_payer).await), (201, true, (0, 0)));
    let booked: Vec<String> = sqlx::query_scalar("select reference from payments").fetch_all(&shop.pool).await.unwrap();
    let refunded = shop.gateway.refunded();
    assert_eq!((booked.len(), refunded.len()), (8, 4));
    assert_eq!(shop.gateway.ledger().checkouts.len(), 1);
    assert_eq!(sorted(shop.gateway.charges()), sorted([booked, refunded].concat()));
}

/// The controls, which show that the gateway and the ledger can reveal such a mistake.
async fn a_script_that_departs_from_the_table_pays_a_wallet_out_twice(
    mut shop: WalletShop,
    mistake: Mistake,
    key: &str,
) {
    shop.app = service::start(&shop, false).await;
    let payout = shop.interrupt(CASES.into_iter().find(|case| case.0 == key).unwrap()).await;
    if key == "failed" {
        shop.report_failure(&payout.reference.unwrap()).await;
    }
    shop.gateway.forget_keys();
    let mut operator = Operator::new(&shop, Some(mistake));
    let findings = operator.look_up(&operator.list()).await;
    operator.apply(&findings);
    assert_eq!(shop.request("/payouts", key, payout.customer).await.status, 200);
    let (balance, sent) = shop.books(payout.customer).await;
    assert_eq!(balance + sent, 200, "{mistake:?}");
}

/// Reconciles the stuck keys again and again, until only these keys are unfinished, and no recovery is left to try them.
async fn reconcile(operator: &mut Operator<'_>, left: &[&str]) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let mut listed = operator.list();
        listed.retain(|line| !line["stuck"].is_null());
        let keys = sorted(listed.iter().map(|line| line["key"].as_str().unwrap()).collect());
        if keys == left && operator.shop.count("idempotency_keys where status = 'STARTED'").await == left.len() {
            return;
        }
        assert!(Instant::now() < deadline, "{:#?}", operator.list());
        let findings = operator.look_up(&listed).await;
        operator.apply(&findings);
        sleep(Duration::from_millis(50)).await;
    }
}

fn sorted<T: Ord>(mut values: Vec<T>) -> Vec<T> {
    values.sort();
    values
}

impl WalletShop {
    async fn request(&self, route: &str, key: &str, customer: i64) -> Reply {
        let mut request = request(route, Some(key), &payout(customer));
        request.extensions_mut().insert(customer);
        Reply::to(self.app.clone(), request).await
    }

    async fn interrupt(&self, case: Case) -> Interrupted {
        let (key, route, fault, later, _) = case;
        let customer = new_customer(&self.pool).await;
        self.gateway.ledger().fault = Some(fault);
        assert!(self.request(route, key, customer).await.status >= 502, "{key}");
        self.gateway.ledger().fault = None;
        Interrupted { case, customer, reference: later.map(|status| self.gateway.end_newest(status)) }
    }

    /// Does what the guide's webhook does for a transfer that has failed.
    async fn report_failure(&self, reference: &str) {
        credit_wallet(&mut self.pool.acquire().await.unwrap(), reference).await.unwrap();
    }

    /// Returns the refund's ID.
    async fn refund_manually(&self, charge: &Value) -> Value {
        let charge = charge.as_str().unwrap();
        let order = Order { email: email(0), cents: 100 };
        json!(self.gateway.refund(&format!("manual-{charge}"), charge, &order).await.unwrap())
    }

    /// Does what the step `prepare` does after its decision.
    async fn prepare_manually(&self, key: &Value, decision: &Value) {
        let order = serde_json::from_value(decision[1].clone()).unwrap();
        self.gateway.open_checkout(key.as_str().unwrap().into(), &order).await.unwrap();
    }

    /// Returns an instance whose recovery scan runs until it is dropped.
    async fn start_recoveries(&self) -> axum::Router {
        let app = service::start(self, true).await;
        // The first request of an instance starts its recovery scan.
        assert_eq!(Reply::of(app.clone(), "/payments", Some("first"), "{}").await.status, 422);
        app
    }
}
