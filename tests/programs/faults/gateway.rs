//! A payment gateway that records every call. At chosen points it kills its caller, delays it or loses its reply.
//!
//! It also keeps the ledger for shops that have no transactions.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    env, process,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use axum::{Router, body::Bytes, http::StatusCode, routing::post};
use serde::{Deserialize, Serialize};
use tokio::{net::TcpListener, task::JoinSet, time::sleep};
use tower_idempotency::Attempt;

use crate::faults::instance::{Shared, with};

/// The variable that tells an instance where the gateway is.
pub(super) const GATEWAY: &str = "TEST_GATEWAY";

/// Where a fault hits an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Point {
    /// Within the step `charge`, before the gateway acts.
    Charging,
    /// Within the step `charge`, after the gateway has acted.
    Charged,
    /// Between the step `charge` and the booking.
    Paid,
    /// After the booking was written, and before its transaction or step has ended.
    Booked,
    /// After the booking was committed or refused.
    Decided,
    /// Within the step `refund`, after the gateway has acted.
    Refunded,
}

#[derive(Debug, Serialize, Deserialize)]
struct Call {
    order: usize,
    action: Action,
    record: String,
    attempt: u32,
    process: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Action {
    /// Returns the charge for this key, or nothing if the card is declined.
    Charge(String),
    /// Makes one refund for each key.
    Refund { key: String, charge: String },
    /// Writes the row of this charge unless it has one, as a unique index does. Returns the state in the row.
    Write { charge: String, state: String },
    /// Only tells how far the shop has come.
    Reach(Point),
}

/// All that is known of one request.
#[derive(Debug, Clone, Default)]
pub(super) struct Order<T> {
    /// What its client has sent and got.
    pub(super) client: T,
    /// The kills that are still to come.
    pub(super) kills: VecDeque<Point>,
    pub(super) killed_attempts: Vec<u32>,
    /// The replies that are still to be lost.
    pub(super) losses: VecDeque<Point>,
    /// Calls that begin at this point wait until it is removed.
    pub(super) hold: Option<Point>,
    pub(super) has_waited: bool,
    /// Whether the gateway acts on each call anew, as one without keys does.
    pub(super) ignores_keys: bool,
    pub(super) is_declined: bool,
    /// The points that each attempt has come to.
    pub(super) passed: Vec<(Point, u32)>,
    /// The key of its record, once it has called.
    pub(super) key: Option<String>,
    pub(super) charges: BTreeSet<String>,
    /// The charge that each key has refunded.
    pub(super) refunds: BTreeMap<String, String>,
    /// The state of each charge in the books of a shop without transactions.
    pub(super) rows: BTreeMap<String, String>,
}

/// Why a caller gets no reply.
enum Fate {
    Killed,
    ReplyLost,
}

/// A gateway that injects the faults that each [`Order`] plans. `T` is what the test notes about a client.
pub(super) struct FaultyGateway<T> {
    pub(super) url: String,
    listener: Option<TcpListener>,
    orders: Arc<Mutex<Vec<Order<T>>>>,
    server: JoinSet<()>,
}

/// The gateway as an instance calls it.
pub(super) struct Caller {
    http: reqwest::Client,
    url: String,
}

impl<T: Send + 'static> FaultyGateway<T> {
    pub(super) async fn bind() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        Self { url, listener: Some(listener), orders: Arc::default(), server: JoinSet::new() }
    }

    pub(super) fn serve(&mut self, instances: &[Shared]) {
        // Weak, so that an open connection keeps no process alive.
        let instances: Vec<_> = instances.iter().map(Arc::downgrade).collect();
        let orders = Arc::clone(&self.orders);
        let respond = async move |axum::extract::Path(instance): axum::extract::Path<usize>, call: Bytes| {
            let call: Call = serde_json::from_slice(&call).unwrap();
            let (process, latency) = (call.process, Duration::from_millis(call.order as u64 % 20));
            while orders.lock().unwrap()[call.order].holds(&call.action) {
                sleep(Duration::from_millis(10)).await;
            }
            let reply = orders.lock().unwrap()[call.order].take(call);
            match (&reply, instances[instance].upgrade()) {
                (Err(Fate::Killed), Some(instance)) => {
                    with(&instance, move |instance| instance.kill_if_it_is(process)).await;
                }
                _ => sleep(latency).await,
            }
            reply.map_err(|_| StatusCode::GATEWAY_TIMEOUT)
        };
        let (listener, app) = (self.listener.take().unwrap(), Router::new().route("/{instance}", post(respond)));
        self.server.spawn(async { axum::serve(listener, app).await.unwrap() });
    }

    /// Returns the number of a new order.
    pub(super) fn expect(&self, order: Order<T>) -> usize {
        let mut orders = self.orders();
        orders.push(order);
        orders.len() - 1
    }

    pub(super) fn orders(&self) -> MutexGuard<'_, Vec<Order<T>>> {
        self.orders.lock().unwrap()
    }
}

impl<T: Default> Order<T> {
    pub(super) fn new(client: T, kills: &[Point]) -> Self {
        Self { client, kills: kills.iter().copied().collect(), ..Self::default() }
    }
}

impl<T> Order<T> {
    pub(super) fn bookings(&self) -> impl Iterator<Item = String> {
        self.rows.iter().filter(|(_, state)| *state == "booked").map(|(charge, _)| charge.clone())
    }

    fn holds(&mut self, action: &Action) -> bool {
        let is_held = match action {
            Action::Charge(_) => self.hold == Some(Point::Charging),
            Action::Reach(point) => self.hold == Some(*point),
            Action::Refund { .. } | Action::Write { .. } => false,
        };
        self.has_waited |= is_held;
        is_held
    }

    /// Acts on a call, and returns the reply.
    fn take(&mut self, call: Call) -> Result<String, Fate> {
        self.key = Some(call.record);
        let suffix = if self.ignores_keys { format!("_{}", self.passed.len()) } else { String::new() };
        let (point, reply) = match call.action {
            Action::Charge(key) => {
                self.pass(Point::Charging, call.attempt)?;
                let charge = (!self.is_declined).then(|| format!("ch_{key}{suffix}"));
                self.charges.extend(charge.clone());
                (Point::Charged, charge.unwrap_or_default())
            }
            Action::Refund { key, charge } => {
                self.refunds.insert(key + &suffix, charge);
                (Point::Refunded, String::new())
            }
            Action::Write { charge, state } => (Point::Booked, self.rows.entry(charge).or_insert(state).clone()),
            Action::Reach(point) => (point, String::new()),
        };
        self.pass(point, call.attempt).map(|()| reply)
    }

    fn pass(&mut self, point: Point, attempt: u32) -> Result<(), Fate> {
        self.passed.push((point, attempt));
        if self.kills.pop_front_if(|next| *next == point).is_some() {
            self.killed_attempts.push(attempt);
            return Err(Fate::Killed);
        }
        self.losses.pop_front_if(|next| *next == point).map_or(Ok(()), |_| Err(Fate::ReplyLost))
    }
}

impl Caller {
    pub(super) fn of_this_instance() -> Self {
        Self { http: reqwest::Client::builder().no_proxy().build().unwrap(), url: env::var(GATEWAY).unwrap() }
    }

    pub(super) async fn call(&self, attempt: &Attempt, order: usize, action: Action) -> reqwest::Result<String> {
        let record = attempt.key().as_str().to_owned();
        let call = Call { order, action, record, attempt: attempt.number(), process: process::id() };
        let request = self.http.post(&self.url).body(serde_json::to_string(&call).unwrap());
        request.send().await?.error_for_status()?.text().await
    }
}
