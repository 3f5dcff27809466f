//! Runs the ticket shop of `examples/tickets` under single failures. `shoppers.rs` combines them.

use std::{process::Command, sync::Arc};

use reqwest::{Client, RequestBuilder};
use serde_json::{Value, json};
use support::{
    calls::until,
    postgres::{self, Database},
    sql::SqlPool,
};

use super::process::{ExampleProcess, Reply, blocked_session, send};
use crate::cli::program::{Program, finding};

/// The body of the example's documented request.
const CLICK: &str = r#"{"id": "cart-1", "show": 7}"#;

/// The example, with its tables in a schema of its own.
pub(super) struct Tickets {
    pub(super) process: ExampleProcess,
    http: Client,
    pub(super) pool: Arc<dyn SqlPool>,
    database: Database,
}

impl Tickets {
    pub(super) async fn new() -> Self {
        let database = postgres::schema().await;
        let pool: Arc<dyn SqlPool> = Arc::new(database.pool(3).await);
        pool.run(include_str!("../../../examples/tickets/schema.sql")).await;
        let process = ExampleProcess::start(env!("CARGO_BIN_EXE_tickets"), &database);
        Self { process, http: Client::new(), pool, database }
    }

    /// Restarts the process, and discards the client's connections to the old one.
    pub(super) fn restart(&mut self) {
        self.process.restart();
        self.http = Client::new();
    }

    pub(super) fn order_request(&self, token: &str, show: usize) -> RequestBuilder {
        self.http.put(format!("{}/v1/shows/{show}/order", self.process.url)).bearer_auth(token)
    }

    /// Each click has a new key in its header, which must not count.
    pub(super) fn click_request(&self, token: &str, body: &str) -> RequestBuilder {
        let request =
            self.http.post(format!("{}/v1/tickets", self.process.url)).bearer_auth(token).body(body.to_owned());
        request.header("idempotency-key", uuid::Uuid::new_v4().to_string()).header("content-type", "application/json")
    }

    async fn order(&self, token: &str) -> Value {
        serde_json::from_str(&send(self.order_request(token, 7)).await.unwrap().2).unwrap()
    }

    /// Sends a click, and repeats it after a 503, which a busy machine can cause.
    async fn click(&self, token: &str, body: &str) -> Reply {
        let click = async || send(self.click_request(token, body)).await.unwrap();
        until("a response", async || Some(click().await).filter(|reply| reply.0 != 503)).await
    }

    /// Sends a click for Anna's order.
    async fn click_with(&self, round: i64, card: &str) -> Reply {
        self.click("anna", &json!({ "id": "cart-1", "round": round, "show": 7, "card": card }).to_string()).await
    }

    async fn kill_before_writing(&mut self, table: &str, body: &str) {
        let lock = self.pool.hold(&format!("lock table {table} in exclusive mode")).await;
        let first = tokio::spawn(send(self.click_request("anna", body)));
        blocked_session(&*self.pool, table).await;
        self.process.kill();
        assert!(first.await.unwrap().is_err());
        drop(lock);
    }

    /// Makes the layer and the gateway forget all keys.
    async fn expire_keys(&self) {
        self.pool.run("delete from idempotency_keys; update gateway_ledger set key = null").await;
    }

    /// Returns the cents of each entry in the gateway's ledger, and how often it was called for.
    async fn entries(&self) -> Vec<String> {
        self.pool.column("select cents || ' x' || calls from gateway_ledger order by id", 0).await
    }

    /// Checks the gateway's ledger, and that its last charge is the only booking and the response.
    async fn assert_paid(&self, reply: &Reply, entries: &[&str]) {
        assert_eq!(self.entries().await, entries);
        let charge = self.pool.text("select 'ch_' || max(id) from gateway_ledger where cents > 0").await;
        assert_eq!((reply.0, &reply.2), (201, &charge));
        assert_eq!(self.pool.column("select id from payments", 0).await, [charge]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_request_without_a_round_pays_with_the_key_of_round_0() {
    assert!(include_str!("../../../examples/tickets/main.rs").contains(&format!("/v1/tickets --json '{CLICK}'")));
    let shop = Tickets::new().await;
    let first = shop.click("anna", CLICK).await;
    assert_eq!(shop.click_with(0, "good").await, (201, true, first.2.clone()));
    assert_eq!(shop.order("anna").await, json!({ "id": "cart-1", "round": 0, "show": 7, "status": "paid" }));
    shop.assert_paid(&first, &["1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reload_and_a_new_card_token_after_a_500_resume_the_first_payment() {
    let shop = Tickets::new().await;
    let before = shop.order("anna").await;
    assert_eq!(shop.click_with(0, "timeout").await.0, 500);
    assert_eq!(shop.order("anna").await, before);
    assert_eq!(shop.click_with(1, "good").await.0, 409, "an unknown outcome opens no round");
    let second = shop.click_with(0, "good").await;
    shop.assert_paid(&second, &["1999 x2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decline_is_final_for_its_round_and_the_next_round_pays_at_once() {
    let shop = Tickets::new().await;
    assert_eq!(shop.click_with(0, "declined").await, (402, false, "declined".into()));
    assert_eq!(shop.click_with(0, "good").await, (402, true, "declined".into()));
    assert_eq!(shop.order("anna").await["round"], 1);
    let corrected = shop.click_with(1, "good").await;
    shop.assert_paid(&corrected, &["0 x1", "1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decline_that_is_killed_before_it_is_recorded_opens_one_round() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("orders", r#"{"id": "cart-1", "show": 7, "card": "declined"}"#).await;
    shop.pool.run("update idempotency_keys set lease_until = now()").await;
    shop.restart();
    assert_eq!(shop.click_with(0, "good").await, (402, false, "declined".into()));
    assert_eq!(shop.order("anna").await["round"], 1);
    assert_eq!(shop.entries().await, ["0 x1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invented_id_a_foreign_order_and_another_round_charge_nothing_even_after_the_keys_have_expired() {
    let shop = Tickets::new().await;
    shop.pool.run("insert into tokens values ('bert', 2, 'infinity'); insert into shows values (8, 1, 1)").await;
    assert_eq!(shop.click_with(0, "declined").await.0, 402);
    let wrong = [
        ("anna", "invented", 0, 7),
        ("anna", "invented", 1, 7),
        ("bert", "cart-1", 1, 7),
        ("anna", "cart-1", 2, 7),
        ("anna", "cart-1", -1, 7),
        ("anna", "cart-1", 1, 8),
    ];
    for has_expired in [false, true] {
        for (user, id, round, show) in wrong {
            let click = json!({ "id": id, "round": round, "show": show }).to_string();
            assert_eq!(shop.click(user, &click).await.0, 409, "{user}: {click}");
        }
        assert_eq!(shop.click("anna", CLICK).await.0, if has_expired { 409 } else { 402 });
        shop.expire_keys().await;
    }
    let paid = shop.click_with(1, "good").await;
    shop.assert_paid(&paid, &["0 x1", "1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_user_gets_one_order_for_a_show_and_has_their_own_keys() {
    let shop = Tickets::new().await;
    shop.pool.run("insert into tokens values ('bert', 2, 'infinity')").await;
    assert_eq!(shop.click_with(0, "declined").await.0, 402);
    assert_eq!(shop.click("bert", CLICK).await.0, 409, "Bert does not get Anna's response");
    assert_eq!(send(shop.order_request("bert", 8)).await.unwrap().0, 404);
    let (order, second_tab) = tokio::join!(shop.order("bert"), shop.order("bert"));
    assert_eq!(order, second_tab);
    assert_eq!(shop.click("bert", &order.to_string()).await.0, 201);
    let paid = "select user_id::text from payments join orders on orders.id = order_id";
    assert_eq!(shop.pool.column(paid, 0).await, ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_that_is_killed_between_its_charge_and_its_booking_is_finished_by_its_retry() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("payments", CLICK).await;
    shop.restart();
    // Saves waiting for the lease.
    shop.pool.run("update idempotency_keys set lease_until = now() + '300 ms'").await;
    let retry = shop.click("anna", CLICK).await;
    shop.restart();
    assert_eq!(shop.click("anna", CLICK).await, (201, true, retry.2.clone()));
    shop.assert_paid(&retry, &["1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_that_nobody_retries_is_finished_at_its_first_price() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("payments", CLICK).await;
    shop.pool.run("update shows set cents = 1").await;
    shop.pool.run("update idempotency_keys set lease_until = now() - interval '6 min'").await;
    shop.restart();
    let is_done = "select count(*) from idempotency_keys where status = 'COMPLETED'";
    until("it is recovered", async || (shop.pool.number(is_done).await == 1).then_some(())).await;
    let late = shop.click("anna", CLICK).await;
    assert_eq!((late.1, shop.pool.number("select sum(cents)::text from payments").await), (true, 1999));
    shop.assert_paid(&late, &["1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_that_is_sold_out_after_its_charge_is_refunded_once() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("payments", CLICK).await;
    shop.pool.run("update shows set seats = 0; update idempotency_keys set lease_until = now()").await;
    shop.restart();
    assert_eq!(shop.click("anna", CLICK).await, (409, false, "sold out, and refunded".into()));
    shop.pool.run("update shows set seats = 1").await;
    assert_eq!(shop.click("anna", CLICK).await, (409, true, "sold out, and refunded".into()));
    assert_eq!(shop.pool.number("select count(*) from payments").await, 0);
    let next_round = shop.click_with(1, "good").await;
    shop.assert_paid(&next_round, &["1999 x1", "-1999 x1", "1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refund_that_has_failed_opens_no_round() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("payments", CLICK).await;
    shop.pool.run("update shows set seats = 0; update idempotency_keys set lease_until = now()").await;
    shop.pool.run("alter table gateway_ledger add constraint outage check (cents > 0)").await;
    shop.restart();
    assert_eq!(shop.click("anna", CLICK).await.0, 500);
    assert_eq!(shop.order("anna").await["round"], 0);
    shop.pool.run("alter table gateway_ledger drop constraint outage").await;
    assert_eq!(shop.click("anna", CLICK).await, (409, false, "sold out, and refunded".into()));
    assert_eq!(shop.order("anna").await["round"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refund_that_is_settled_as_null_is_neither_reported_as_made_nor_repeated() {
    let mut shop = Tickets::new().await;
    shop.kill_before_writing("payments", CLICK).await;
    shop.pool.run("update shows set seats = 0; update idempotency_keys set lease_until = now()").await;
    shop.pool.run("alter table gateway_ledger add constraint outage check (cents > 0)").await;
    shop.restart();
    assert_eq!(shop.click("anna", CLICK).await.0, 500);
    shop.pool.run("alter table gateway_ledger drop constraint outage").await;
    let program = Program::on(shop.database.url());
    let settle = async |result: &str| {
        let listed = until("it is listed", async || program.json(&["list", "--half-done"]).pop()).await;
        let line = finding(&listed, &format!(r#""action": "settle-step", "step": "refund", "result": {result}"#));
        assert_eq!(program.feed(&["apply", "--yes"], &line).code, Some(0));
    };
    settle("null").await;
    assert_eq!(shop.click("anna", CLICK).await.0, 500);
    settle(r#""re_7""#).await;
    assert_eq!(shop.click("anna", CLICK).await, (409, false, "sold out, and refunded".into()));
    assert_eq!(shop.entries().await, ["1999 x1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_ticket_is_authenticated_once() {
    let shop = Tickets::new().await;
    let counting = "alter table tokens rename to own; create sequence reads;
        create view tokens as select own.* from own, (select nextval('reads')) counted where nextval > 0";
    shop.pool.run(counting).await;
    assert_eq!(send(shop.click_request("anna", CLICK)).await.unwrap().0, 201);
    assert_eq!(shop.pool.number("select last_value from reads").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_whose_booking_fails_for_a_moment_is_finished_by_its_retry() {
    for failure in ["cancel", "terminate"] {
        let shop = Tickets::new().await;
        let lock = shop.pool.hold("lock table payments in exclusive mode").await;
        let first = tokio::spawn(send(shop.click_request("anna", CLICK)));
        let session = blocked_session(&*shop.pool, "payments").await;
        shop.pool.run(&format!("select pg_{failure}_backend({session})")).await;
        assert!(matches!(first.await.unwrap(), Ok((500 | 503, false, _))));
        drop(lock);
        let retry = shop.click("anna", CLICK).await;
        shop.assert_paid(&retry, &["1999 x1"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_authentication_and_invalid_input_leave_a_ticket_open_and_a_new_token_gets_the_replay() {
    let shop = Tickets::new().await;
    shop.pool.run("alter table tokens rename to away").await;
    assert_eq!(shop.click("anna", CLICK).await.0, 500);
    shop.pool.run("alter table away rename to tokens").await;
    assert_eq!(shop.click("unknown", CLICK).await.0, 401);
    assert_eq!(shop.click("anna", r#"{"id": "cart-1", "show": "ten"}"#).await.0, 422);
    assert_eq!(shop.click("anna", r#"{"id": "cart-1", "show": 7, "round": 0, "round": 1}"#).await.0, 422);
    assert_eq!(shop.click("anna", "{").await.0, 400);
    let first = shop.click("anna", CLICK).await;

    shop.pool.run("update tokens set expires = now(); insert into tokens values ('new', 1, 'infinity')").await;
    assert_eq!(shop.click("anna", CLICK).await.0, 401);
    assert_eq!(shop.click("new", r#"{ "show":7, "id":"cart-1" }"#).await, (201, true, first.2.clone()));
    shop.assert_paid(&first, &["1999 x1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn four_clicks_during_an_outage_are_one_ticket_even_after_its_key_has_expired() {
    let shop = Tickets::new().await;
    shop.pool.run("alter table payments add constraint outage check (false)").await;
    for card in ["first", "second", "third"] {
        assert_eq!(shop.click_with(0, card).await.0, 500);
    }
    shop.pool.run("alter table payments drop constraint outage").await;
    let fourth = shop.click_with(0, "fourth").await;
    assert_eq!(shop.pool.number("select count(*) from idempotency_keys").await, 1);
    shop.expire_keys().await;
    assert_eq!(shop.click("anna", CLICK).await.0, 409);
    shop.assert_paid(&fourth, &["1999 x1"]).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn at_sigterm_the_shop_finishes_a_payment_whose_client_has_left() {
    let mut shop = Tickets::new().await;
    let lock = shop.pool.hold("lock table payments in share mode").await;
    let waiting = "select count(*) from pg_locks where relation = 'payments'::regclass and not granted";
    tokio::select! {
        reply = shop.click("anna", CLICK) => panic!("{reply:?}"),
        () = until("the booking is blocked", async || (shop.pool.number(waiting).await > 0).then_some(())) => {}
    }
    assert!(Command::new("kill").arg(shop.process.running.process.id().to_string()).status().unwrap().success());
    let address = shop.process.url.strip_prefix("http://").unwrap();
    until("it stops listening", async || tokio::net::TcpStream::connect(address).await.err()).await;
    drop(lock);
    assert_eq!(tokio::task::block_in_place(|| shop.process.running.exit_code()), Some(0));
    assert_eq!(shop.pool.number("select count(*) from idempotency_keys where status = 'COMPLETED'").await, 1);
}
