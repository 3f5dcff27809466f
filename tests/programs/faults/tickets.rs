//! Fault injection for the ticket shop. Every charge must be booked or refunded exactly once, and every
//! response must match what happened.
//!
//! There are more [buyers] than seats, and half of them never retry. The gateway of the [shop] loses replies, and kills
//! handlers and recoveries at [chosen points](plans). Other kills come at random, and a long run adds all other
//! faults. At the end, the [oracle] compares the gateway's charges with the shop's [ledger].

mod buyers;
mod failover;
mod ledger;
mod oracle;
mod plans;
mod shop;

use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use fastrand::Rng;
use futures_util::future::join_all;

use self::{
    buyers::Buyer,
    failover::{Failover, fail_over},
    shop::Setup,
};
use crate::faults::{
    campaign::{duration, seed, take_turn},
    deployment::{Deployment, Mode},
    fleet::Fleet,
    gateway,
};

/// Buyers that come at the same time, beside those whose instance is killed on purpose.
const CROWD: u64 = 8;

macro_rules! campaigns {
    ($database:ident, $alone:ident, $replicated:ident) => {
        mod $database {
            use super::*;
            use support::replicas::Replication::Synchronous;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn the_ticket_shop_balances_its_books_under_kill_9() {
                kill(Deployment::$alone(Mode::Plain).await, Setup::Readme).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn a_ticket_shop_that_refuses_reruns_repeats_no_call_and_reports_each_open_charge() {
                kill(Deployment::$alone(Mode::Plain).await, Setup::Refuse).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn the_ticket_shop_balances_its_books_behind_a_plain_layer_without_a_scope() {
                kill(Deployment::$alone(Mode::Plain).await, Setup::BehindNoScope).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn the_ticket_shop_balances_its_books_through_a_crash_of_the_primary() {
                fail_over(async || Deployment::$replicated(Mode::Plain, Synchronous).await, Failover::Crash).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn the_ticket_shop_balances_its_books_through_a_planned_switchover() {
                fail_over(async || Deployment::$replicated(Mode::Plain, Synchronous).await, Failover::Planned).await;
            }
        }
    };
}

campaigns!(mariadb, mysql, replicated_mariadb);
campaigns!(postgresql, postgres, replicated_postgres);

type Order = gateway::Order<Buyer>;

struct Campaign {
    fleet: Fleet<Buyer>,
    setup: Setup,
    seed: u64,
    /// How many of the shows for a single buyer are taken.
    private_shows: AtomicI64,
}

async fn kill(deployment: Deployment, setup: Setup) {
    let _turn = take_turn().await;
    let campaign = Campaign::start(deployment, setup, seed()).await;
    let faults = campaign.beside_the_crowd(async {
        let faults = campaign.fleet.break_things(Rng::with_seed(campaign.seed), duration()).await;
        campaign.hit_each_point().await;
        faults
    });
    campaign.verify(&format!("{} random faults", faults.await), Vec::new()).await;
}

impl Campaign {
    async fn start(deployment: Deployment, setup: Setup, seed: u64) -> Self {
        ledger::open(&deployment).await;
        let fleet = Fleet::start(deployment, shop::TEST, &[setup.variable()]).await;
        Self { fleet, setup, seed, private_shows: AtomicI64::new(0) }
    }

    /// Lets buyers come during some work, and waits for the last of them.
    async fn beside_the_crowd<T>(&self, work: impl Future<Output = T>) -> T {
        let is_over = AtomicBool::new(false);
        let crowd = join_all((0..CROWD).map(|number| self.buy_until(&is_over, self.seed ^ (number + 1))));
        let work = async {
            let result = work.await;
            is_over.store(true, Ordering::Relaxed);
            result
        };
        tokio::join!(work, crowd).0
    }
}
