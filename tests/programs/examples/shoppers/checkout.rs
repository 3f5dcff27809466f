//! The generated shoppers at `examples/postgres`, with cards, debits and 3-D Secure challenges.
//!
//! One process runs the gateway and receives its events, and another serves the shoppers. Each `kill -9` ends both.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use axum::{
    Router,
    body::Bytes,
    extract::State,
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
};
use reqwest::{Client, RequestBuilder};
use serde_json::{Value, json};
use support::{
    calls::until,
    example::Running,
    postgres::{Database, Server},
    sql::SqlPool,
};
use tokio::{net::TcpListener, task::block_in_place};

use super::{Card, Kind, Ledger, Shop, go_shopping};
use crate::examples::process::command;

#[tokio::test(flavor = "multi_thread")]
async fn generated_shoppers_with_challenges_pay_no_order_twice_and_can_pay_each_open_order() {
    go_shopping::<Checkout>().await;
}

struct Checkout {
    processes: Vec<Running>,
    url: String,
    relay: Arc<Relay>,
    relay_url: String,
    /// The intents whose client secret a page has shown.
    challenges: Mutex<BTreeSet<String>>,
    pool: Arc<dyn SqlPool>,
    database: Database,
}

/// Passes calls on to the gateway, and loses chosen replies.
#[derive(Default)]
struct Relay {
    http: Client,
    gateway_url: Mutex<String>,
    /// The next call that has one of these texts in its path or body loses its reply.
    losses: Mutex<BTreeSet<String>>,
}

async fn pass_on(State(relay): State<Arc<Relay>>, head: Parts, body: Bytes) -> Result<Response, StatusCode> {
    let call = format!("{} {}", head.uri, String::from_utf8_lossy(&body));
    let url = format!("{}{}", relay.gateway_url.lock().unwrap(), head.uri);
    let reply = relay.http.request(head.method, url).headers(head.headers).body(body).send().await;
    let reply = reply.map_err(|_| StatusCode::BAD_GATEWAY)?;
    let (status, headers) = (reply.status(), reply.headers().clone());
    let body = reply.bytes().await.map_err(|_| StatusCode::BAD_GATEWAY)?;
    let mut losses = relay.losses.lock().unwrap();
    match losses.iter().find(|text| call.contains(*text)).cloned() {
        Some(text) if losses.remove(&text) => Err(StatusCode::BAD_GATEWAY),
        _ => Ok((status, headers, body).into_response()),
    }
}

impl Checkout {
    fn post(&self, shopper: usize, path: &str, body: &Value) -> RequestBuilder {
        let request = self.relay.http.post(format!("{}/v1/{path}", self.url)).bearer_auth(shopper);
        request.header("content-type", "application/json").body(body.to_string())
    }
}

impl Shop for Checkout {
    const HAS_CHALLENGES: bool = true;
    const TABLES: &[&str] = &["payments", "shipments", "challenges", "gateway.intents"];

    async fn open() -> Self {
        let (database, relay) = (Server::shared().database().await, Arc::<Relay>::default());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let relay_url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(axum::serve(listener, Router::new().fallback(pass_on).with_state(relay.clone())).into_future());
        let (pool, challenges) = (Arc::new(database.pool(4).await), Mutex::default());
        let mut shop = Self { processes: Vec::new(), url: String::new(), relay, relay_url, challenges, pool, database };
        shop.start();
        shop
    }

    fn pool(&self) -> &dyn SqlPool {
        &*self.pool
    }

    fn kill(&mut self) {
        self.processes.clear();
        // A recovery that lost its reply would wait ten minutes for its next try.
        self.relay.losses.lock().unwrap().clear();
    }

    fn start(&mut self) {
        let mut command = command(env!("CARGO_BIN_EXE_postgres"), &self.database);
        block_in_place(|| {
            let gateway = Running::start_quietly(&mut command);
            *self.relay.gateway_url.lock().unwrap() = gateway.line_after("gateway on ").unwrap();
            let shop = Running::start_quietly(command.env("GATEWAY_URL", &self.relay_url));
            self.url = shop.url();
            self.processes = vec![shop, gateway];
        });
    }

    async fn admit(&self, shopper: usize) {
        let token = format!("insert into tokens values ({shopper}, {shopper}, 'infinity')");
        self.pool.run(&format!("{token}; insert into orders values ({shopper}, {shopper}, 1999)")).await;
    }

    fn page(&self, shopper: usize) -> RequestBuilder {
        self.relay.http.get(format!("{}/v1/orders/{shopper}", self.url)).bearer_auth(shopper)
    }

    fn pay(&self, shopper: usize, page: &Value, card: &Card) -> RequestBuilder {
        let is_debit = card.token.ends_with(['2', '5', '8']);
        let method = match (card.kind, is_debit) {
            (Kind::Good, false) => "pm_card",
            (Kind::Good, true) => "pm_bank",
            (Kind::Declined, false) => "pm_declined",
            (Kind::Declined, true) => "pm_bank_empty",
            (Kind::Challenged, _) => "pm_3ds",
        };
        let token = format!("{method}-{}-", card.token);
        self.relay.losses.lock().unwrap().extend(card.loses_reply.then(|| token.clone()));
        let kind = if method.starts_with("pm_bank") { "sepa_debit" } else { "card" };
        let click = json!({ "order": shopper.to_string(), "round": page["round"], "method": token, "type": kind });
        self.post(shopper, "charges", &click)
    }

    /// Half of the shoppers fail a challenge at their bank, and the others cancel it at the shop.
    fn end_challenge(&self, shopper: usize, page: &Value, passes: bool) -> Option<RequestBuilder> {
        if let Some(secret) = page["client_secret"].as_str() {
            let id = secret.split("_secret_").next().unwrap();
            self.challenges.lock().unwrap().insert(id.to_owned());
            if passes || shopper.is_multiple_of(2) {
                let form = [("client_secret", secret), ("passed", &passes.to_string())];
                return Some(self.relay.http.post(format!("{}/challenge", self.relay_url)).form(&form));
            }
            self.relay.losses.lock().unwrap().extend((shopper % 4 == 1).then(|| format!("{id}/cancel")));
        }
        let round = json!({ "order": shopper.to_string(), "round": page["round"] });
        (page["status"] == "requires_action").then(|| self.post(shopper, "charges/cancel", &round))
    }

    /// The events of shipped orders arrive by themselves. Waiting for them too would double the time of the test.
    async fn deliver_events(&self) {
        let hurry = "
            with hurried as (update gateway.events set due = now() where due > now() returning body)
            select count(*) from gateway.events
            where body #>> '{data, object, metadata, order}' not in (select * from shipments)";
        until("the events arrive", async || (self.pool.number(hurry).await == 0).then_some(())).await;
    }

    async fn expire_gateway_keys(&self) {
        self.pool.run("update gateway.keys set created = created - interval '25 h'").await;
    }

    async fn ledger(&self, shopper: usize) -> Ledger {
        let shown = Vec::from_iter(self.challenges.lock().unwrap().iter().cloned()).join(",");
        let counts = format!(
            "select json_build_array(
                count(*) filter (where status = 'succeeded'),
                count(*) filter (where status <> 'canceled'
                    and (status <> 'requires_payment_method' or id = any('{{{shown}}}'))),
                (select count(*) from shipments where order_id = '{shopper}')
            )::text from gateway.intents where metadata ->> 'order' = '{shopper}'"
        );
        let (charges, live, bookings): (_, i64, _) = serde_json::from_str(&self.pool.text(&counts).await).unwrap();
        // A shopper seldom returns to an old challenge, so the mere chance of a second payment counts as a fault.
        assert!(live <= 1, "the order of shopper {shopper} has {live} intents that are paid or can be paid");
        Ledger { charges, refunds: 0, bookings }
    }
}
