//! The primary is killed while clients pay, and its replica takes over.
//!
//! Replication is cut shortly before the primary dies, so the replica lacks every commit that did not wait for it. The
//! tests fail over once. A long run repeats the failover with new servers, and injects other faults before each.

use std::time::Duration;

use fastrand::Rng;
use support::{
    calls::until,
    replicas::Replication::{self, Asynchronous, Synchronous},
};
use tokio::time::{Instant, sleep};

use crate::faults::{
    campaign::{Campaign, duration, is_long, seed},
    clients::Manners,
    deployment::{Deployment, Mode},
};

mod mariadb {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_charge_beside_its_key_is_made_once_though_a_semi_synchronous_replica_takes_over() {
        nothing_is_lost(async || Deployment::replicated_mariadb(Mode::Transactional, Synchronous).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_an_attempt_that_was_told_charges_again_though_a_semi_synchronous_replica_takes_over() {
        nothing_is_lost(async || Deployment::replicated_mariadb(Mode::Plain, Synchronous).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_asynchronous_replica_that_takes_over_loses_acknowledged_charges() {
        charges_are_lost(Deployment::replicated_mariadb(Mode::Transactional, Asynchronous).await).await;
    }
}

mod postgresql {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_charge_beside_its_key_is_made_once_though_a_synchronous_standby_takes_over() {
        nothing_is_lost(async || Deployment::replicated_postgres(Mode::Transactional, Synchronous).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_an_attempt_that_was_told_charges_again_though_a_synchronous_standby_takes_over() {
        nothing_is_lost(async || Deployment::replicated_postgres(Mode::Plain, Synchronous).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_asynchronous_standby_that_takes_over_loses_acknowledged_charges() {
        charges_are_lost(Deployment::replicated_postgres(Mode::Transactional, Asynchronous).await).await;
    }
}

async fn nothing_is_lost(deployment: impl AsyncFn() -> Deployment) {
    let end = Instant::now() + duration();
    for seed in seed().. {
        let breaches = fail_over(deployment().await, Synchronous, seed).await;
        assert!(breaches.is_empty(), "TOWER_IDEMPOTENCY_SEED={seed}: {breaches:#?}");
        if !is_long() || Instant::now() > end {
            break;
        }
    }
}

/// Shows that the campaign notices a loss.
async fn charges_are_lost(deployment: Deployment) {
    let breaches = fail_over(deployment, Asynchronous, seed()).await;
    assert!(breaches.iter().any(|breach| breach.contains("got lost")), "{breaches:#?}");
}

/// Returns the breaches.
async fn fail_over(deployment: Deployment, replication: Replication, seed: u64) -> Vec<String> {
    let mut random = Rng::with_seed(seed);
    let campaign = Campaign::start(deployment, Manners::Rude).await;
    let clients = campaign.clients(seed);
    let mut faults = Vec::new();
    if is_long() {
        faults = campaign.break_things(random.fork(), Duration::from_secs(2)).await;
    }
    until_paid(&campaign, "before the failover").await;
    campaign.deployment.until_the_replica_has_tables().await;
    campaign.deployment.replica().link.silence(true);
    match replication {
        // This is the length of the fault. Leases last 500 ms.
        Replication::Synchronous => sleep(Duration::from_millis(random.u64(..1000))).await,
        Replication::Asynchronous => until_paid(&campaign, "without the replica").await,
    }
    campaign.crowd.traffic.until_busy(None).await;
    campaign.deployment.fail_over().await;
    faults.push("Failover".to_owned());
    until_paid(&campaign, "after the failover").await;
    campaign.verdict(clients, seed, faults).await
}

/// Waits until more keys have got their first response than there are clients.
async fn until_paid(campaign: &Campaign, when: &str) {
    let paid = || campaign.crowd.answers.seen().keys.values().filter(|answers| !answers.is_empty()).count();
    // One at a time, because a busy machine slows commits that wait for a replica, without stopping them.
    for goal in (paid() + 1..).take(60) {
        until(&format!("clients pay {when}"), async || (paid() >= goal).then_some(())).await;
    }
}
