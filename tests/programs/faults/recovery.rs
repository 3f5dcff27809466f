//! Instances are killed and clients never retry. Every charge must be booked or refunded exactly once.
//!
//! Each instance of the [shop] has three routes that share one table. The first finishes partially completed work, and
//! the second refunds it. The third is a control without `recover`, so it must lose charges. The gateway kills its
//! callers at chosen points, and other kills come at random. A long run adds all other faults, and the SQL stores
//! without transactions.

mod shop;

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::join_all;
use support::calls::until;

use self::shop::Route;
use crate::faults::{
    campaign::{INSTANCES, duration, is_long, seed, take_turn},
    deployment::{Deployment, Mode},
    fleet::Fleet,
    gateway::{self, Point},
    traffic::next_order,
};

/// Clients that pay all the time, beside those whose instance is killed on purpose.
const CLIENTS: u64 = 6;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mariadb_sees_each_charge_booked_or_refunded_once_though_nobody_retries() {
    for mode in modes() {
        run(Deployment::mysql(mode).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_sees_each_charge_booked_or_refunded_once_though_nobody_retries() {
    for mode in modes() {
        run(Deployment::postgres(mode).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_sees_each_charge_booked_or_refunded_once_though_nobody_retries() {
    run(Deployment::redis().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sqlite_sees_each_charge_booked_or_refunded_once_though_nobody_retries() {
    for mode in modes() {
        run(Deployment::sqlite(mode)).await;
    }
}

fn modes() -> impl Iterator<Item = Mode> {
    [Mode::Transactional].into_iter().chain(is_long().then_some(Mode::Plain))
}

async fn run(deployment: Deployment) {
    let _turn = take_turn().await;
    let (seed, campaign) = (seed(), Campaign::start(deployment, shop::TEST, &[]).await);
    let is_over = AtomicBool::new(false);
    let clients = join_all((0..CLIENTS).map(|number| campaign.pay_until(&is_over, seed ^ (number + 1))));
    let faults = async {
        let faults = campaign.break_things(Rng::with_seed(seed), duration()).await;
        campaign.kill_at_each_point().await;
        is_over.store(true, Ordering::Relaxed);
        faults
    };
    let (faults, _) = tokio::join!(faults, clients);
    let breaches = campaign.verdict(faults).await;
    assert!(breaches.is_empty(), "TOWER_IDEMPOTENCY_SEED={seed}: {breaches:#?}");
}

type Campaign = Fleet<Client>;
type Order = gateway::Order<Client>;

#[derive(Debug, Clone, Default)]
struct Client {
    route: Route,
    has_key: bool,
    /// Whether it got 201.
    is_confirmed: bool,
}

impl Campaign {
    /// Sends a new order once, whatever comes of it, and returns its number.
    async fn pay(&self, instance: usize, route: Route, has_key: bool, kills: &[Point]) -> usize {
        let url = format!("{}/{}", self.url(instance).await, route.name());
        let number = self.gateway.expect(Order::new(Client { route, has_key, is_confirmed: false }, kills));
        let mut request = self.http.post(url).header("content-type", "application/json").body(number.to_string());
        if has_key {
            request = request.header("idempotency-key", format!("order-{number}"));
        }
        let _in_flight = self.traffic.count(instance);
        let is_confirmed = request.send().await.is_ok_and(|response| response.status() == 201);
        self.gateway.orders()[number].client.is_confirmed = is_confirmed;
        number
    }

    async fn pay_until(&self, is_over: &AtomicBool, seed: u64) {
        let mut random = Rng::with_seed(seed);
        while !is_over.load(Ordering::Relaxed) {
            self.pay(random.usize(..INSTANCES), random.choice(Route::ALL).unwrap(), random.bool(), &[]).await;
            next_order(Duration::from_millis(random.u64(..60))).await;
        }
    }

    /// Has a handler killed at each point, on each route, with and without a key. A second kill is for the recovery.
    async fn kill_at_each_point(&self) {
        let mut plans = Vec::new();
        for (route, has_key) in Route::ALL.into_iter().flat_map(|route| [(route, true), (route, false)]) {
            let last = if route == Route::Refund { Point::Refunded } else { Point::Booked };
            let kills = [vec![Point::Charging, Point::Charged], vec![Point::Charged, last], vec![Point::Booked]];
            plans.extend(kills.map(|kills| (route, has_key, kills)));
        }
        // The kill for another order may come first. Then a new order takes the place of this one.
        let staged = plans.iter().enumerate().map(async |(at, (route, has_key, kills))| {
            until("a handler is killed at its point", async || {
                let number = self.pay(at % INSTANCES, *route, *has_key, kills).await;
                let mut orders = self.gateway.orders();
                let is_hit = orders[number].killed_attempts.first() == Some(&1);
                if !is_hit {
                    orders[number].kills.clear();
                }
                is_hit.then_some(())
            })
            .await;
        });
        join_all(staged).await;
    }

    async fn ask(&self, path: &str) -> String {
        until("an instance responds", async || {
            let response = self.http.get(format!("{}/{path}", self.url(0).await)).send().await.ok()?;
            response.error_for_status().ok()?.text().await.ok()
        })
        .await
    }

    /// Waits until the record of each order that has reached the gateway is closed, except in the control. Only reads.
    async fn closed_orders(&self) -> Vec<(usize, Order)> {
        let mut closed = BTreeSet::new();
        loop {
            let orders = self.gateway.orders().clone();
            let is_open = |(number, order): &(usize, &Order)| {
                order.key.is_some() && order.client.route != Route::Control && !closed.contains(number)
            };
            let open: Vec<_> = orders.iter().enumerate().filter(is_open).collect();
            if open.is_empty() {
                return orders.into_iter().enumerate().filter(|(_, order)| order.key.is_some()).collect();
            }
            for (number, order) in open {
                let path = format!("is-open/{}", order.key.as_ref().unwrap());
                until(&format!("{order:?} is recovered"), async || (self.ask(&path).await == "false").then_some(()))
                    .await;
                closed.insert(number);
            }
        }
    }

    /// Compares the gateway with the books, prints what was counted, and returns the breaches.
    async fn verdict(&self, faults: usize) -> Vec<String> {
        let orders = self.closed_orders().await;
        let mut booked: Vec<String> = match self.deployment.mode {
            Mode::Transactional => serde_json::from_str(&self.ask("payments").await).unwrap(),
            Mode::Plain => orders.iter().flat_map(|(_, order)| order.bookings()).collect(),
        };
        booked.sort();
        let (mut breaches, mut lost, mut refunds) = (Vec::new(), [0; 2], 0);
        for (number, order) in &orders {
            let bookings = order.charges.iter().map(|charge| {
                booked.partition_point(|other| other <= charge) - booked.partition_point(|other| other < charge)
            });
            let (charges, bookings) = (order.charges.len(), bookings.sum::<usize>());
            let is_right = match (order.client.route, charges, bookings, order.refunds.len()) {
                (_, 1, 1, 0) => true,
                (Route::Refund, 1, 0, 1) | (Route::Control, 0 | 1, 0, 0) => !order.client.is_confirmed,
                _ => false,
            };
            if !is_right {
                breaches.push(format!("order {number} has {bookings} bookings: {order:?}"));
            }
            if order.client.route != Route::Control && !order.kills.is_empty() {
                breaches.push(format!("the recovery of order {number} was not killed: {order:?}"));
            }
            lost[usize::from(order.client.has_key)] +=
                usize::from(order.client.route == Route::Control && charges > bookings);
            refunds += order.refunds.len();
        }
        if lost.contains(&0) {
            breaches.push(format!("the control has lost {lost:?} charges without and with a key"));
        }
        let kills = || orders.iter().flat_map(|(_, order)| &order.killed_attempts);
        println!(
            "{}, nobody retries: {} orders, {faults} random faults, {} handlers and {} recoveries killed at their points, \
             {} booked, {refunds} refunded, {} lost without `recover`, {} breaches",
            self.deployment.name(),
            orders.len(),
            kills().filter(|attempt| **attempt == 1).count(),
            kills().filter(|attempt| **attempt > 1).count(),
            booked.len(),
            lost[0] + lost[1],
            breaches.len(),
        );
        breaches
    }
}
