//! The whole payment of examples/postgres, with a gateway that is slow, loses replies and reorders its events.
//!
//! The gateway's ledger is the oracle.

mod challenges;
mod events;
mod reconciliation;
mod rejections;

use std::sync::{Arc, Mutex};

use futures_util::future::join_all;
use hmac::{Hmac, KeyInit, Mac};
use reqwest::Client;
use serde_json::{Value, json};
use sha2::Sha256;
use support::{
    calls::until,
    example::Running,
    postgres::{Database, Server},
    proxy::Proxy,
    sockets::Runs,
    sql::SqlPool,
};

use super::process::command;
use crate::{cli::program::Program, ports::closed_port};

/// Each row is a difference between the gateway's ledger and the shop's tables.
const DIFFERENCES: &str = "
    with paid as (select metadata ->> 'order' as order_id, amount from gateway.intents where status = 'succeeded')
    select order_id || ' is paid twice' from paid group by order_id having count(*) > 1
    union all select order_id || ' has the wrong amount' from paid join orders on id = order_id where amount <> cents
    union all select order_id || ' is paid or shipped, and not both' from paid full join shipments using (order_id)
        where paid.order_id is null or shipments.order_id is null
    union all select id || ' has another status in the shop' from gateway.intents left join payments on intent = id
        where payments.status is distinct from regexp_replace(intents.status, 'requires_payment_method|canceled', 'failed')";

/// Counts the lines of a log that have all of these parts.
fn count(log: &[String], parts: &[&str]) -> usize {
    log.iter().filter(|line| parts.iter().all(|part| line.contains(part))).count()
}

/// Two processes on one database. The gateway of the first serves the second, through a proxy.
struct CheckoutShop {
    /// It also gets the events.
    gateway: Running,
    gateway_url: String,
    proxy: Proxy,
    instance: Mutex<(Running, String)>,
    restarts: Runs,
    pool: Arc<dyn SqlPool>,
    database: Database,
    http: Client,
}

fn start(database: &Database, gateway: Option<u16>) -> Running {
    let mut command = command(env!("CARGO_BIN_EXE_postgres"), database);
    Running::start_quietly(command.envs(gateway.map(|port| ("GATEWAY_URL", format!("http://127.0.0.1:{port}")))))
}

fn listening(database: &Database, gateway: Option<u16>) -> (Running, String) {
    let running = start(database, gateway);
    let url = running.url();
    (running, url)
}

impl CheckoutShop {
    async fn open() -> Self {
        let database = Server::shared().database().await;
        let gateway = start(&database, None);
        let gateway_url = gateway.line_after("gateway on ").unwrap();
        gateway.url();
        let proxy = Proxy::before(gateway_url.strip_prefix("http://").unwrap().parse().unwrap()).await;
        let pool: Arc<dyn SqlPool> = Arc::new(database.pool(3).await);
        pool.run("insert into tokens values ('anna', 1, 'infinity')").await;
        pool.run("insert into orders select n, 1, 1000 + n from generate_series(0, 99) n").await;
        let instance = Mutex::new(listening(&database, Some(proxy.port())));
        Self { gateway, gateway_url, proxy, instance, restarts: Runs::default(), pool, database, http: Client::new() }
    }

    /// The same, but its events wait for `deliver`.
    async fn without_events() -> Self {
        let shop = Self::open().await;
        shop.pool.run("alter table gateway.events alter due set default 'infinity'").await;
        shop
    }

    /// Replaces the second process after `kill -9`. Its runs need not wait for their leases.
    async fn restart(&self, gateway: Option<u16>) {
        self.instance.lock().unwrap().0.process.kill().unwrap();
        self.pool
            .run("update idempotency_keys set lease_until = now() where scope = '1' and lease_until > now()")
            .await;
        *self.instance.lock().unwrap() = tokio::task::block_in_place(|| listening(&self.database, gateway));
        self.restarts.count();
    }

    /// As [`until`], but each restart renews the time limit. On a slow machine, every process can be killed before it
    /// has finished a request.
    async fn until<T>(&self, what: &str, attempt: impl AsyncFn() -> Option<T>) -> T {
        loop {
            let restarts = self.restarts.total();
            let done_or_restarted = async || {
                let done = attempt().await;
                (done.is_some() || self.restarts.total() > restarts).then_some(done)
            };
            if let Some(done) = until(what, done_or_restarted).await {
                return done;
            }
        }
    }

    async fn send(&self, request: impl FnOnce(&str) -> reqwest::RequestBuilder) -> Option<(u16, Value)> {
        let request = request(&self.instance.lock().unwrap().1);
        let response = request.bearer_auth("anna").send().await.ok()?;
        let status = response.status().as_u16();
        Some((status, serde_json::from_slice(&response.bytes().await.ok()?).unwrap_or_default()))
    }

    /// Returns the status, or 0 if there is no response.
    async fn click(&self, order: usize, round: u64, method: &str) -> u16 {
        let kind = match method.split(['_', '-']).nth(1) {
            Some("bank") => "sepa_debit",
            Some("blik") => "blik",
            _ => "card",
        };
        let click = json!({ "order": order.to_string(), "round": round, "method": method, "type": kind });
        self.post("charges", click).await.0
    }

    async fn post(&self, path: &str, body: Value) -> (u16, Value) {
        let post = |url: &str| self.http.post(format!("{url}/v1/{path}")).header("content-type", "application/json");
        self.send(|url| post(url).body(body.to_string())).await.unwrap_or_default()
    }

    /// Returns the status and the round that the order's page shows.
    async fn state(&self, order: usize) -> (String, u64) {
        let page = self.order(order).await;
        (page["status"].as_str().unwrap().to_owned(), page["round"].as_u64().unwrap())
    }

    /// Returns the only intent of a round, as the gateway's ledger has it.
    async fn intent(&self, order: usize, round: u64) -> Value {
        let find = format!(
            r#"select (to_jsonb(intents) || '{{"currency": "eur"}}')::text from gateway.intents
            where metadata ->> 'order' = '{order}' and metadata ->> 'round' = '{round}'"#
        );
        let [intent] = <[String; 1]>::try_from(self.pool.column(&find, 0).await).unwrap();
        intent.parse().unwrap()
    }

    /// Sends a signed event about a changed intent to the second process, and returns the status of its response.
    async fn event(&self, kind: &str, intent: &Value, changes: Value) -> u16 {
        let mut intent = intent.clone();
        intent["status"] = kind.replace("payment_failed", "requires_payment_method").into();
        intent.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let (id, kind) = (uuid::Uuid::new_v4().to_string(), format!("payment_intent.{kind}"));
        self.send_event(&json!({ "id": id, "type": kind, "data": { "object": intent } })).await
    }

    async fn send_event(&self, event: &Value) -> u16 {
        let body = event.to_string();
        let time = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let mac = Hmac::<Sha256>::new_from_slice(b"whsec_example").unwrap().chain_update(format!("{time}.{body}"));
        let signature = format!("t={time},v1={}", hex::encode(mac.finalize().into_bytes()));
        let post = |url: &str| self.http.post(format!("{url}/v1/events")).header("content-type", "application/json");
        self.send(|url| post(url).header("stripe-signature", signature).body(body)).await.unwrap().0
    }

    /// Lets the gateway reject each call with this status before it looks at the key, or accept calls again.
    async fn reject(&self, status: Option<u16>) {
        self.pool.run("delete from gateway.rejections").await;
        if let Some(status) = status {
            self.pool
                .run(&format!("insert into gateway.rejections values ({status}, 'reason {status} for sk_example')"))
                .await;
        }
    }

    /// Replaces the second process, and returns all lines that it has logged.
    fn log(&self) -> Vec<String> {
        let new = tokio::task::block_in_place(|| listening(&self.database, Some(self.proxy.port())));
        let (mut old, _) = std::mem::replace(&mut *self.instance.lock().unwrap(), new);
        old.process.kill().unwrap();
        let log = Vec::from_iter(std::iter::from_fn(|| old.next_line()));
        assert!(!log.iter().any(|line| line.contains("_secret_") || line.contains("sk_example")), "{log:#?}");
        log
    }

    async fn order(&self, order: usize) -> Value {
        let get = async || self.send(|url| self.http.get(format!("{url}/v1/orders/{order}"))).await;
        self.until("the order's page", async || get().await.filter(|(status, _)| *status == 200)).await.1
    }

    /// Delivers the events of an order that have this type, and waits until the shop has acknowledged them.
    async fn deliver(&self, order: usize, kind: &str) {
        let chosen = format!(
            "body ->> 'type' = 'payment_intent.{kind}' and body #>> '{{data, object, metadata, order}}' = '{order}'"
        );
        let changed = format!("update gateway.events set due = now() where {chosen} returning delivery::text");
        assert!(!self.pool.column(&changed, 0).await.is_empty(), "{chosen}");
        self.until_none(&format!("gateway.events where {chosen}")).await;
    }

    async fn until_none(&self, rows: &str) {
        let count = format!("select count(*) from {rows}");
        until(rows, async || (self.pool.number(&count).await == 0).then_some(())).await;
    }

    /// Lets a new process find all half-done orders overdue, until none is left.
    async fn recover(&self) {
        self.instance.lock().unwrap().0.process.kill().unwrap();
        let age = "update idempotency_keys set lease_until = now() - interval '2 h'";
        self.pool.run(&format!("{age} where status <> 'COMPLETED' and scope = '1'")).await;
        *self.instance.lock().unwrap() = listening(&self.database, Some(self.proxy.port()));
        // A run that was killed before its charge has left a record without steps.
        self.until_none("idempotency_keys where status <> 'COMPLETED' and scope = '1' and response_body is not null")
            .await;
    }

    fn half_done(&self) -> Vec<Value> {
        Program::on(self.database.url()).json(&["list", "--half-done", "--scope", "1"])
    }

    /// Delivers all events that are left, and returns how many orders are paid.
    async fn assert_balanced(&self) -> i64 {
        self.pool.run("update gateway.events set due = now()").await;
        self.until_none("gateway.events").await;
        assert_eq!(self.pool.column(DIFFERENCES, 0).await, [""; 0]);
        self.pool.number("select count(*) from shipments").await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_order_of_the_events_and_the_booking_loses_the_newest_status() {
    let shop = CheckoutShop::without_events().await;
    let outcomes = [("pm_bank", "succeeded", "paid", 201), ("pm_bank_empty", "payment_failed", "open", 402)];
    for (number, (method, news, status, code)) in outcomes.into_iter().enumerate() {
        let [after, before, half_done] = [0, 1, 2].map(|case| 3 * number + case);
        assert_eq!(shop.click(after, 0, method).await, 202);
        shop.deliver(after, "created").await;
        assert_eq!(shop.order(after).await["status"], "processing");
        assert_eq!(shop.click(after, 1, "pm_card").await, 409);
        // One order has no result of its step, and the other has the result "processing".
        shop.proxy.lose_answers_to(Some(b"amount="));
        assert_eq!(shop.click(before, 0, method).await, 500);
        shop.proxy.heal();
        shop.pool.run("alter table payments add constraint outage check (false) not valid").await;
        assert_eq!(shop.click(half_done, 0, method).await, 500);
        shop.pool.run("alter table payments drop constraint outage").await;
        for order in [after, before, half_done] {
            shop.deliver(order, news).await;
            shop.deliver(order, "processing").await;
        }
        assert_eq!(shop.click(before, 0, method).await, code);
        shop.recover().await;
        for (order, code) in [(after, 202), (before, code), (half_done, code)] {
            assert_eq!(
                (shop.click(order, 0, method).await, &shop.order(order).await["status"]),
                (code, &json!(status))
            );
        }
    }
    assert_eq!(shop.assert_balanced().await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_failed_payment_or_an_unsent_call_allows_another_card() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!([shop.click(0, 0, "pm_declined").await, shop.click(0, 1, "pm_bank_closed").await], [402, 402]);
    assert_eq!(shop.order(0).await["round"], 2);
    assert_eq!([shop.click(0, 2, "pm_card").await, shop.click(0, 3, "pm_card").await], [201, 409]);

    shop.proxy.lose_answers_to(Some(b"amount="));
    assert_eq!(shop.click(1, 0, "pm_card").await, 500);
    assert_eq!([shop.click(1, 0, "pm_bank").await, shop.click(1, 1, "pm_card").await], [500, 409]);
    assert_eq!(shop.intent(1, 0).await["status"], "succeeded");
    shop.proxy.heal();

    let (_socket, closed) = closed_port();
    shop.restart(Some(closed.port())).await;
    assert_eq!([shop.click(1, 0, "pm_card").await, shop.click(2, 0, "pm_declined").await], [500, 500]);
    assert_eq!(Vec::from_iter(shop.half_done().iter().map(|record| &record["key"])), ["1:0"]);
    shop.recover().await;
    assert_eq!(shop.click(2, 0, "pm_card").await, 201);
    assert_eq!(shop.assert_balanced().await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_click_with_a_new_token_gets_the_outcome_of_the_first() {
    let shop = CheckoutShop::without_events().await;
    for (order, (method, code)) in [("pm_card", 201), ("pm_declined", 402), ("pm_bank", 202)].into_iter().enumerate() {
        assert_eq!([shop.click(order, 0, method).await, shop.click(order, 0, "pm_card-2").await], [code; 2]);
        shop.proxy.lose_answers_to(Some(b"amount="));
        assert_eq!(shop.click(10 + order, 0, method).await, 500);
        shop.proxy.heal();
        // Neither another browser nor another price changes the repeated call.
        shop.pool.run(&format!("update orders set cents = cents + 1 where id = '1{order}'")).await;
        let body = json!({ "method": "pm_card-2", "round": 0, "order": format!("1{order}") }).to_string();
        let post = |url: &str| shop.http.post(format!("{url}/v1/charges")).header("content-type", "application/json");
        let other =
            |url: &str| post(url).header("user-agent", "phone").header("x-forwarded-for", "192.0.2.7").body(body);
        assert_eq!(shop.send(other).await.unwrap().0, code);
        shop.pool.run(&format!("update orders set cents = cents - 1 where id = '1{order}'")).await;
    }
    assert_eq!(shop.pool.number("select count(*) from gateway.intents").await, 6);
    assert_eq!(shop.assert_balanced().await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_debit_carries_the_mandate_of_the_browser_that_accepted_it() {
    let shop = CheckoutShop::without_events().await;
    let body = json!({ "order": "0", "round": 0, "method": "pm_bank", "type": "sepa_debit" }).to_string();
    let post = |url: &str| shop.http.post(format!("{url}/v1/charges")).header("content-type", "application/json");
    let click = |url: &str| post(url).header("user-agent", "phone").header("x-forwarded-for", "made up, 192.0.2.7");
    assert_eq!(shop.send(|url| click(url).body(body)).await.unwrap().0, 202);
    let sent: Value = shop.pool.column("select fields from gateway.keys", 0).await[0].parse().unwrap();
    let online = |name| &sent[format!("mandate_data[customer_acceptance][online][{name}]")];
    assert_eq!([online("ip_address"), online("user_agent")], ["192.0.2.7", "phone"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_card_or_a_blik_payment_carries_no_mandate() {
    let shop = CheckoutShop::without_events().await;
    assert_eq!([shop.click(0, 0, "pm_card").await, shop.click(1, 0, "pm_blik").await], [201, 201]);
    assert_eq!(shop.pool.number("select count(*) from gateway.keys where fields like '%mandate_data%'").await, 0);
    assert_eq!(shop.assert_balanced().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_type_leaves_the_order_open_and_a_page_without_types_can_still_debit() {
    let shop = CheckoutShop::without_events().await;
    for (round, method, kind) in [(0, "pm_bank", "card"), (1, "pm_blik", "sepa_debit")] {
        let mistyped = json!({ "order": "0", "round": round, "method": method, "type": kind });
        assert_eq!(shop.post("charges", mistyped).await.0, 402);
    }
    let untyped = json!({ "order": "0", "round": 2, "method": "pm_bank" });
    assert_eq!((shop.post("charges", untyped).await.0, shop.assert_balanced().await), (202, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_retry_after_a_timeout_of_the_call_or_of_the_route_pays_once() {
    let shop = CheckoutShop::without_events().await;
    let lock = shop.pool.hold("lock table payments in exclusive mode").await;
    assert_eq!(tokio::join!(shop.click(0, 0, "pm_slow"), shop.click(1, 0, "pm_card")), (500, 504));
    drop(lock);
    // The handler has gone on by itself.
    shop.until_none("orders where id = '1' and id not in (select * from shipments)").await;
    assert_eq!([shop.click(0, 0, "pm_slow").await, shop.click(1, 0, "pm_card").await], [201, 201]);
    assert_eq!(shop.assert_balanced().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_event_ships_nothing() {
    let shop = CheckoutShop::without_events().await;
    let intent = json!({ "id": "pi_1", "status": "succeeded", "metadata": { "order": "0", "round": "0" } });
    let event = json!({ "id": "evt_1", "type": "payment_intent.succeeded", "data": { "object": intent } });
    let signature = format!("t={},v1={}", std::time::UNIX_EPOCH.elapsed().unwrap().as_secs(), "00".repeat(32));
    let post = |url: &str| shop.http.post(format!("{url}/v1/events")).header("content-type", "application/json");
    let refused = shop.send(|url| post(url).header("stripe-signature", signature).body(event.to_string())).await;
    assert_eq!((refused.unwrap().0, shop.assert_balanced().await), (400, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thin_event_is_logged_and_not_acknowledged_unless_it_is_a_ping() {
    let shop = CheckoutShop::without_events().await;
    for (kind, status) in [("v1.payment_intent.succeeded", 500), ("v2.core.event_destination.ping", 200)] {
        let event = json!({ "id": kind, "object": "v2.core.event", "type": kind, "related_object": { "id": "pi_1" } });
        assert_eq!(shop.send_event(&event).await, status, "{kind}");
    }
    assert_eq!(count(&shop.log(), &["ERROR", "choose snapshot events"]), 1);
}

/// A customer tries these methods in turn. An impatient one goes away after the first click without a final response.
async fn customer(shop: &CheckoutShop, order: usize, methods: &[&str], is_patient: bool) {
    for (round, method) in (0..).zip(methods) {
        let click = async || {
            let (first, second) = tokio::join!(shop.click(order, round, method), shop.click(order, round, method));
            let is_final = matches!(first, 201 | 202 | 402);
            assert!(!is_final || second == first || matches!(second, 0 | 409 | 500..), "{first}, {second}");
            (is_final || !is_patient).then_some(is_final)
        };
        if !shop.until("a final response", click).await {
            return;
        }
        let is_known = async || Some(shop.order(order).await).filter(|order| order["status"] != "processing");
        shop.until("the outcome", is_known).await;
    }
    assert_eq!(shop.order(order).await["status"], "paid");
}

#[tokio::test(flavor = "multi_thread")]
async fn under_kill_9_lost_replies_and_mixed_events_each_order_is_paid_once_and_shipped_if_paid() {
    const WAYS: [&[&str]; 4] = [&["pm_card"], &["pm_bank"], &["pm_declined", "pm_bank"], &["pm_bank_empty", "pm_card"]];
    const ROUNDS: usize = 8;
    const AT_ONCE: usize = 8;
    let (mut shop, mut rng) = (CheckoutShop::open().await, fastrand::Rng::with_seed(61));
    let (own, mut customers) = (&shop, Vec::new());
    let (begin, begun) = tokio::sync::watch::channel(0);
    for order in 0..ROUNDS * AT_ONCE {
        let (mut begun, methods) = (begun.clone(), WAYS[rng.usize(..WAYS.len())]);
        customers.push(async move {
            begun.wait_for(|round| *round > order / AT_ONCE).await.unwrap();
            customer(own, order, methods, order % 4 > 0).await;
        });
    }
    let faults = async {
        for round in 0..ROUNDS {
            // The kill comes when the gateway has made some of the payments of this round.
            let count = format!("select count(*) from gateway.intents where amount >= {}", 1000 + round * AT_ONCE);
            let least = rng.i64(1..5);
            shop.proxy.lose_answers(2);
            begin.send_replace(round + 1);
            until("the gateway charges", async || (shop.pool.number(&count).await >= least).then_some(())).await;
            shop.restart(Some(shop.proxy.port())).await;
        }
        shop.proxy.heal();
    };
    tokio::join!(join_all(customers), faults);
    let reruns = shop.pool.number("select count(*) from idempotency_keys where scope = '1' and attempt > 1").await;
    assert!(reruns > 0 && shop.proxy.broken() > 0, "no fault has hit a payment");

    // The process that takes the events dies too, together with its gateway.
    shop.gateway.process.kill().unwrap();
    shop.gateway = start(&shop.database, None);
    shop.proxy.lead_to(shop.gateway.line_after("gateway on http://").unwrap().parse().unwrap());
    shop.recover().await;
    assert!(shop.assert_balanced().await >= (ROUNDS * AT_ONCE * 3 / 4) as i64);
}
