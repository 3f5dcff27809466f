//! Starts a shop's instances, with their store and their gateway. Each instance runs an ignored test as its process.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use fastrand::Rng;
use support::{calls::until, servers::PATIENCE};
use tokio::time::{Instant, sleep};

use crate::faults::{
    campaign::{INSTANCES, is_long},
    deployment::Deployment,
    fault::Fault,
    gateway::{FaultyGateway, GATEWAY},
    instance::{Address, Instance, Shared, with},
    traffic::Traffic,
};

/// The variable with the arguments of the payments example for the store, one on each line.
pub(super) const ARGUMENTS: &str = "TEST_ARGUMENTS";

/// `T` is what a client notes about its order.
pub(super) struct Fleet<T> {
    // Before the store, so that they end first.
    instances: Vec<Shared>,
    addresses: Vec<Address>,
    pub(super) gateway: FaultyGateway<T>,
    pub(super) deployment: Arc<Deployment>,
    pub(super) http: reqwest::Client,
    pub(super) traffic: Traffic,
}

impl<T: Send + 'static> Fleet<T> {
    /// Starts the instances as the test with this name, and with these further variables.
    pub(super) async fn start(deployment: Deployment, test: &str, variables: &[(&str, String)]) -> Self {
        let mut gateway = FaultyGateway::bind().await;
        let mut instances = Vec::new();
        for number in 0..INSTANCES {
            let own =
                [(ARGUMENTS, deployment.arguments(number).join("\n")), (GATEWAY, format!("{}{number}", gateway.url))];
            let environment = own.iter().chain(variables).map(|(name, value)| ((*name).to_owned(), value.clone()));
            let instance = Arc::new(Mutex::new(Instance::of_test(test, environment.collect())));
            with(&instance, Instance::start).await;
            instances.push(instance);
        }
        gateway.serve(&instances);
        let addresses = instances.iter().map(|instance| instance.lock().unwrap().address()).collect();
        let http = reqwest::Client::builder().no_proxy().timeout(PATIENCE).build().unwrap();
        Self { instances, addresses, gateway, deployment: Arc::new(deployment), http, traffic: Traffic::default() }
    }

    pub(super) fn instance(&self, number: usize) -> &Shared {
        &self.instances[number]
    }

    pub(super) async fn url(&self, instance: usize) -> String {
        let address = until("the instance listens", async || self.addresses[instance].lock().unwrap().clone()).await;
        format!("http://{address}")
    }

    /// Applies one random fault after the other while requests are in flight, and returns how many. A short campaign
    /// only kills.
    pub(super) async fn break_things(&self, mut random: Rng, duration: Duration) -> usize {
        let end = Instant::now() + if is_long() { duration } else { Duration::from_secs(1) };
        let mut faults = 0;
        while Instant::now() < end {
            sleep(Duration::from_millis(random.u64(100..800))).await;
            let kill = Fault::Kill(random.usize(..INSTANCES));
            let fault = if is_long() { Fault::draw(&mut random, &self.deployment) } else { kill };
            self.traffic.until_busy(fault.instance()).await;
            fault.apply(Arc::clone(&self.deployment), self.instances.clone()).await;
            faults += 1;
        }
        (0..INSTANCES).filter_map(|number| self.deployment.network(number)).for_each(|network| network.heal());
        faults
    }
}
