//! Runs `examples/postgres` while the shop fails. `checkout.rs` covers the failures of a real gateway.

use std::sync::Arc;

use reqwest::Client;
use support::{
    calls::until,
    postgres::{Database, Server},
    sql::SqlPool,
};

use super::process::{ExampleProcess, Reply, blocked_session, send};

/// The example on a database with three orders.
struct PostgresShop {
    process: ExampleProcess,
    pool: Arc<dyn SqlPool>,
    _database: Database,
}

impl PostgresShop {
    async fn open() -> Self {
        let database = Server::shared().database().await;
        let pool: Arc<dyn SqlPool> = Arc::new(database.pool(2).await);
        let process = ExampleProcess::start(env!("CARGO_BIN_EXE_postgres"), &database);
        pool.run("insert into tokens values ('anna', 1, 'infinity')").await;
        pool.run("insert into orders values ('5', 2, 5), ('1999', 1, 1999), ('100001', 1, 100001)").await;
        // No event books in place of the handler.
        pool.run("alter table gateway.events alter due set default 'infinity'").await;
        Self { process, pool, _database: database }
    }

    /// Sends a payment, as a click with a new key in its header. It is always for the first round.
    fn send(&self, token: &str, amount: &'static str) -> impl Future<Output = reqwest::Result<Reply>> + use<> {
        let (number, method) = (amount.trim(), if amount == "100001" { "pm_declined" } else { "pm_card" });
        let padding = amount.replace(number, "");
        let body = match number.parse::<u32>() {
            Ok(_) => format!(r#"{{"order": {padding}"{number}", "round": 0, "method": "{method}"}}"#),
            Err(_) => r#"{"order": "1999", "round": 0, "method": 10}"#.to_owned(),
        };
        let request = Client::new().post(format!("{}/v1/charges", self.process.url)).bearer_auth(token).body(body);
        let request = request.header("idempotency-key", uuid::Uuid::new_v4().to_string());
        send(request.header("content-type", "application/json"))
    }

    /// Sends a payment, and repeats it after a 503, which a busy machine can cause.
    async fn pay(&self, token: &str, body: &'static str) -> Reply {
        until("a response", async || Some(self.send(token, body).await.unwrap()).filter(|reply| reply.0 != 503)).await
    }

    /// Kills the process after its handler has charged, while the handler waits for a locked table.
    async fn kill_before_booking(&mut self) {
        let lock = self.pool.hold("lock table payments in exclusive mode").await;
        let first = tokio::spawn(self.send("anna", "1999"));
        blocked_session(&*self.pool, "payments").await;
        self.process.kill();
        assert!(first.await.unwrap().is_err());
        drop(lock);
    }

    /// Checks that the gateway was called once, and that its charge is the only booking and the response.
    async fn assert_paid_once(mut self, reply: &Reply) {
        self.process.kill();
        let charges = self.pool.column("select id from gateway.intents", 0).await;
        assert_eq!((reply.0, &*reply.2, charges.len()), (201, r#"{"status":"paid"}"#, 1));
        assert_eq!(self.pool.column("select intent from payments natural join shipments", 0).await, charges);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_that_is_killed_between_its_charge_and_its_booking_is_finished_by_its_retry() {
    let mut shop = PostgresShop::open().await;
    shop.kill_before_booking().await;
    shop.process.restart();
    // Saves waiting for the lease.
    shop.pool.run("update idempotency_keys set lease_until = now() + '300 ms'").await;
    let retry = shop.pay("anna", "1999").await;
    shop.process.restart();
    assert_eq!(shop.pay("anna", "1999").await, (201, true, retry.2.clone()));
    shop.assert_paid_once(&retry).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_that_nobody_retries_is_finished_at_its_first_price() {
    let mut shop = PostgresShop::open().await;
    shop.kill_before_booking().await;
    shop.pool.run("update orders set cents = 1").await;
    shop.pool.run("update idempotency_keys set lease_until = now() - interval '6 min'").await;
    shop.process.restart();
    let is_done = "select count(*) from idempotency_keys where status = 'COMPLETED'";
    until("it is recovered", async || (shop.pool.number(is_done).await == 1).then_some(())).await;
    let late = shop.pay("anna", "1999").await;
    let sum = "select sum(amount)::text from gateway.intents";
    assert_eq!((late.1, shop.pool.number(sum).await), (true, 1999));
    shop.assert_paid_once(&late).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_authenticated_once() {
    let shop = PostgresShop::open().await;
    let counting = "alter table tokens rename to own; create sequence reads;
        create view tokens as select own.* from own, (select nextval('reads')) counted where nextval > 0";
    shop.pool.run(counting).await;
    assert_eq!(shop.send("anna", "1999").await.unwrap().0, 201);
    assert_eq!(shop.pool.number("select last_value from reads").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_whose_booking_fails_for_a_moment_is_finished_by_its_retry() {
    for failure in ["cancel", "terminate"] {
        let shop = PostgresShop::open().await;
        let lock = shop.pool.hold("lock table payments in exclusive mode").await;
        let first = tokio::spawn(shop.send("anna", "1999"));
        let session = blocked_session(&*shop.pool, "payments").await;
        shop.pool.run(&format!("select pg_{failure}_backend({session})")).await;
        assert!(matches!(first.await.unwrap(), Ok((500 | 503, false, _))));
        drop(lock);
        let retry = shop.pay("anna", "1999").await;
        shop.assert_paid_once(&retry).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_authentication_and_invalid_input_leave_the_key_free_and_a_new_token_gets_the_replay() {
    let shop = PostgresShop::open().await;
    shop.pool.run("alter table tokens rename to away").await;
    assert_eq!(shop.send("anna", "1999").await.unwrap().0, 503);
    shop.pool.run("alter table away rename to tokens").await;
    assert_eq!(shop.pay("unknown", "1999").await.0, 401);
    assert_eq!(shop.pay("anna", "\"ten\"").await.0, 422);
    let first = shop.pay("anna", "1999").await;

    shop.pool.run("update tokens set expires = now(); insert into tokens values ('new', 1, 'infinity')").await;
    assert_eq!(shop.pay("anna", "1999").await.0, 401);
    assert_eq!(shop.pay("new", " 1999 ").await, (201, true, first.2.clone()));
    shop.assert_paid_once(&first).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decline_is_final_and_another_user_has_other_keys() {
    let shop = PostgresShop::open().await;
    assert_eq!(shop.pay("anna", "100001").await.0, 402);
    assert_eq!(shop.pay("anna", "100001").await, (402, true, r#"{"round":1,"status":"open"}"#.into()));
    shop.pool.run("insert into tokens values ('bert', 2, 'infinity')").await;
    assert_eq!(shop.pay("bert", "5").await.0, 201);
    let paid = "shipments join orders on id = order_id";
    assert_eq!(shop.pool.column(&format!("select user_id::text from {paid}"), 0).await, ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn four_clicks_during_an_outage_are_one_order_even_after_its_key_has_expired() {
    let shop = PostgresShop::open().await;
    shop.pool.run("alter table payments add constraint outage check (false)").await;
    for _ in 0..3 {
        assert_eq!(shop.pay("anna", "1999").await.0, 500);
    }
    shop.pool.run("alter table payments drop constraint outage").await;
    let fourth = shop.pay("anna", "1999").await;
    assert_eq!(shop.pool.number("select count(*) from idempotency_keys").await, 1);
    shop.pool.run("delete from idempotency_keys").await;
    assert_eq!(shop.pay("anna", "1999").await.0, 409);
    shop.assert_paid_once(&fourth).await;
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn the_example_finishes_a_payment_whose_client_has_left_before_it_stops() {
    use nix::{
        sys::signal::{Signal, kill},
        unistd::Pid,
    };

    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let mut shop = PostgresShop::open().await;
        let lock = shop.pool.hold("lock table payments in exclusive mode").await;
        let first = tokio::spawn(shop.send("anna", "1999"));
        blocked_session(&*shop.pool, "payments").await;
        first.abort();
        kill(Pid::from_raw(shop.process.running.process.id().cast_signed()), signal).unwrap();
        let address = shop.process.url.strip_prefix("http://").unwrap();
        until("it stops listening", async || tokio::net::TcpStream::connect(address).await.err()).await;
        drop(lock);
        assert_eq!(tokio::task::block_in_place(|| shop.process.running.exit_code()), Some(0));
        assert_eq!(shop.pool.number("select count(*) from payments").await, 1);
    }
}
