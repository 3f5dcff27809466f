//! A synchronous replica takes over while orders are between their charge and their response.

use std::time::Duration;

use fastrand::Rng;
use futures_util::future::join_all;
use support::calls::until;
use tokio::time::{Instant, sleep};

use super::{
    Campaign, Order,
    buyers::{Received, in_time},
    ledger,
    plans::Plan,
    shop::{CONNECTIONS, Setup},
};
use crate::faults::{
    campaign::{INSTANCES, duration, is_long, seed, take_turn},
    deployment::Deployment,
    gateway::Point,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failover {
    /// The replica hears nothing for a moment, and then the primary is killed.
    Crash,
    /// The old primary becomes read-only and keeps its connections.
    Planned,
}

/// Fails over once. A long run repeats that with new servers, and breaks other things before each failover.
pub(super) async fn fail_over(deployment: impl AsyncFn() -> Deployment, failover: Failover) {
    let _turn = take_turn().await;
    let end = Instant::now() + duration();
    let setups: &[Setup] = match failover {
        Failover::Crash => &[Setup::Readme],
        Failover::Planned => &[Setup::TwoPools, Setup::Readme],
    };
    for (seed, setup) in (seed()..).zip(setups.iter().cycle()) {
        let campaign = Campaign::start(deployment().await, *setup, seed).await;
        let breaches = campaign.beside_the_crowd(campaign.fail_over(failover)).await;
        campaign.verify(&format!("{failover:?} failover").to_lowercase(), breaches).await;
        if !is_long() || Instant::now() > end {
            break;
        }
    }
}

impl Campaign {
    /// Returns a breach for each instance that does not sell tickets afterwards.
    async fn fail_over(&self, failover: Failover) -> Vec<String> {
        let (mut random, deployment) = (Rng::with_seed(self.seed), &self.fleet.deployment);
        if is_long() {
            self.fleet.break_things(random.fork(), Duration::from_secs(2)).await;
        }
        // The last kill comes before the failover, because a new process has no connection to the old primary.
        let recovered = self.stage(Plan { hold: Some(Point::Paid), ..Plan::kills(&[Point::Charged]) }).await;
        let handled = [Point::Charging, Point::Paid, Point::Booked, Point::Decided]
            .map(|point| self.expect(Order { hold: Some(point), ..Order::new(self.private_buyer(true), &[]) }));
        let held = || handled.into_iter().chain([recovered]);
        let take_over = async {
            let all_wait = async || held().all(|number| self.fleet.gateway.orders()[number].has_waited).then_some(());
            until("a recovery and a handler at each point wait for the failover", all_wait).await;
            match failover {
                Failover::Crash => {
                    deployment.replica().link.silence(true);
                    // This is the length of the fault.
                    sleep(Duration::from_millis(random.u64(..1000))).await;
                    deployment.fail_over().await;
                }
                Failover::Planned => deployment.switch_over().await,
            }
            held().for_each(|number| self.fleet.gateway.orders()[number].hold = None);
            join_all((0..INSTANCES).map(|instance| self.sell_at(instance))).await
        };
        let (sold, _) = tokio::join!(take_over, join_all(handled.map(|number| self.buy(number, number))));
        if failover == Failover::Planned {
            self.buy_withdrawn_seats().await;
        }
        sold.into_iter().filter_map(Result::err).collect()
    }

    /// Orders seats that only the old primary still shows, so that a response depends on the connection that reads them.
    async fn buy_withdrawn_seats(&self) {
        for instance in 0..INSTANCES {
            let buyer = self.private_buyer(true);
            ledger::withdraw(&self.fleet.deployment, buyer.show).await;
            let number = self.expect(Order::new(buyer, &[]));
            for _ in 0..CONNECTIONS {
                self.buy(number, instance).await;
            }
        }
    }

    /// Sends new orders until an instance books one itself, because the others could finish its work and hide that it is stuck.
    async fn sell_at(&self, instance: usize) -> Result<(), String> {
        let mut received = Received::OutcomeUnknown;
        let sells = in_time(async || {
            received = self.send(self.expect(Order::new(self.private_buyer(false), &[])), instance).await;
            matches!(received, Received::Final(201, _))
        });
        if sells.await { Ok(()) } else { Err(format!("instance {instance} sells nothing any more: {received:?}")) }
    }
}
