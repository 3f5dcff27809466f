//! The clients of the ticket shop. They follow the rules of `docs/behaviour.md`, or give up after one request.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use fastrand::Rng;
use tokio::time::{Instant, sleep};

use super::{Campaign, Order, ledger, shop::Setup};
use crate::faults::{campaign::INSTANCES, gateway::Point, traffic::next_order};

/// How long an order may stay open. Leases last a second, and the rest is for a failover on a busy machine.
pub(super) const BLOCKED: Duration = Duration::from_secs(60);

/// What a client has sent and got.
#[derive(Debug, Clone, Default)]
pub(super) struct Buyer {
    pub(super) show: i64,
    pub(super) retries: bool,
    /// Its responses, without immediate repeats.
    pub(super) received: Vec<Received>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Received {
    Final(u16, String),
    /// A "sold out" that had no side effect, and that the buyer retried after a switchover.
    ///
    /// That response releases the key, so the retry runs the handler, as `docs/guarantees.md` states. The handler may then
    /// read a free seat on the old primary. Without a switchover, no seat comes back, and "sold out" stays final.
    Released,
    /// The layer refuses to run the request again.
    OutcomeUnknown,
    /// No response, or one that asks for a retry.
    Later(String),
}

pub(super) fn key(number: usize) -> String {
    format!("order-{number}")
}

/// Returns the caller of an order, which is also its scope.
pub(super) fn user(number: usize) -> String {
    format!("user-{}", number % 7)
}

/// Repeats an attempt until it succeeds or [`BLOCKED`] has passed. The ledger then says more than a panic would.
pub(super) async fn in_time(mut attempt: impl AsyncFnMut() -> bool) -> bool {
    let start = Instant::now();
    while !attempt().await {
        if start.elapsed() > BLOCKED {
            return false;
        }
        sleep(Duration::from_millis(50) + start.elapsed() / 20).await;
    }
    true
}

impl Campaign {
    /// Sends one order after the other. Consecutive orders are for the same show, so they race for its seats.
    pub(super) async fn buy_until(&self, is_over: &AtomicBool, seed: u64) {
        let mut random = Rng::with_seed(seed);
        while !is_over.load(Ordering::Relaxed) {
            let show = ledger::public_show(self.fleet.gateway.orders().len());
            let mut order = Order::new(Buyer { show, retries: random.bool(), received: Vec::new() }, &[]);
            order.is_declined = random.u8(..10) == 0;
            order.losses.extend([Point::Charged, Point::Refunded].into_iter().filter(|_| random.u8(..10) == 0));
            self.buy(self.expect(order), random.usize(..INSTANCES)).await;
            next_order(Duration::from_millis(random.u64(..100))).await;
        }
    }

    /// Returns the number of a new order.
    pub(super) fn expect(&self, mut order: Order) -> usize {
        order.ignores_keys = self.setup == Setup::Refuse;
        self.fleet.gateway.expect(order)
    }

    /// Returns a buyer that is alone in wanting the one seat of its show.
    pub(super) fn private_buyer(&self, retries: bool) -> Buyer {
        let show = ledger::private_show(self.private_shows.fetch_add(1, Ordering::Relaxed));
        Buyer { show, retries, received: Vec::new() }
    }

    /// Sends an order to an instance, and any retries to the next ones.
    pub(super) async fn buy(&self, number: usize, mut instance: usize) {
        let retries = self.fleet.gateway.orders()[number].client.retries;
        in_time(async || {
            let received = self.send(number, instance % INSTANCES).await;
            instance += 1;
            !retries || !matches!(received, Received::Later(_))
        })
        .await;
    }

    /// Sends an order once, and notes the response.
    pub(super) async fn send(&self, number: usize, instance: usize) -> Received {
        if self.fleet.deployment.may_read_stale_data() {
            self.note_release(number);
        }
        let show = self.fleet.gateway.orders()[number].client.show;
        let request = self.fleet.http.post(format!("{}/tickets", self.fleet.url(instance).await));
        let request = request.bearer_auth(user(number)).header("idempotency-key", key(number));
        let request = request.header("content-type", "application/json").body(format!("[{number}, {show}]"));
        let _in_flight = self.fleet.traffic.count(instance);
        let received = Received::of(request).await.unwrap_or_else(|_| Received::Later("no response".to_owned()));
        let earlier = &mut self.fleet.gateway.orders()[number].client.received;
        if earlier.last() != Some(&received) {
            earlier.push(received.clone());
        }
        received
    }

    /// Marks an order's last response as [`Received::Released`], if it was "sold out" before any gateway call.
    fn note_release(&self, number: usize) {
        let Order { passed, client, .. } = &mut self.fleet.gateway.orders()[number];
        let is_sold_out =
            |received: &&mut Received| matches!(received, Received::Final(409, text) if text == "sold out");
        if let Some(received) = client.received.last_mut().filter(is_sold_out).filter(|_| passed.is_empty()) {
            *received = Received::Released;
        }
    }
}

impl Received {
    async fn of(request: reqwest::RequestBuilder) -> reqwest::Result<Self> {
        let response = request.send().await?;
        let has = |name| response.headers().contains_key(name);
        let (status, is_replay, may_retry) = (response.status(), has("idempotent-replayed"), has("retry-after"));
        let body = response.text().await?;
        let problem = serde_json::from_str::<serde_json::Value>(&body).unwrap_or_default();
        let text = problem["type"].as_str().and_then(|url| url.rsplit(['/', '#', ':']).next()).unwrap_or(&body);
        Ok(match status.as_u16() {
            status if is_replay => Self::Final(status, text.to_owned()),
            409 if text == "outcome-unknown" => Self::OutcomeUnknown,
            409 if may_retry => Self::Later(format!("409 {text}")),
            status @ 500.. => Self::Later(format!("{status} {text}")),
            status => Self::Final(status, text.to_owned()),
        })
    }
}
