//! Fault injection: clients retry at processes of the payments example, under a seeded schedule of faults.
//!
//! After a while, all faults are removed, each key is retried, and the ledger is checked for double charges. The test
//! suite has a short run on each durable store. `FAULTS_SECONDS` starts a long run, and `TOWER_IDEMPOTENCY_SEED`
//! repeats one. All traffic stays on the loopback interface, and every wait has a timeout.

use std::{
    env,
    sync::{Arc, Mutex, atomic::Ordering},
    time::{Duration, SystemTime},
};

use fastrand::Rng;
use support::servers::installed;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::{JoinHandle, JoinSet},
    time::{Instant, sleep, timeout},
};

use crate::faults::{
    clients::{Client, Crowd, Manners},
    deployment::{Deployment, Mode},
    fault::Fault,
    instance::{Instance, Shared, clock_off_by, faketime, with},
    report::{Outcome, breaches, charges},
};

/// Processes of the example on one store.
pub(crate) const INSTANCES: usize = 3;

/// Clients that send at the same time.
const CLIENTS: u64 = 24;

/// The lease of a key in milliseconds: pauses last longer.
const LEASE: &str = "500";

/// How far the clocks of the instances are off, in seconds.
const CLOCKS: [i32; INSTANCES] = [0, 30, -30];

/// How long a key may be without an answer when nothing is broken any more. The lease is half a second, and a store call may take
/// 5 s; the rest is for a busy machine.
const BLOCKED: Duration = Duration::from_secs(60);

/// How long a campaign at least breaks things; at most an hour.
pub(crate) fn duration() -> Duration {
    let seconds = env::var("FAULTS_SECONDS").map_or(2, |seconds| seconds.parse().expect("FAULTS_SECONDS is a number"));
    Duration::from_secs(seconds.clamp(1, 3600))
}

/// Whether `FAULTS_SECONDS` asks for a long run.
pub(crate) fn is_long() -> bool {
    env::var_os("FAULTS_SECONDS").is_some()
}

/// Waits until few other campaigns run. With a dozen at once on two processors, requests take longer than their leases.
pub(crate) async fn take_turn() -> Option<SemaphorePermit<'static>> {
    static TURNS: Semaphore = Semaphore::const_new(4);
    // The command of a long run chooses how many run at once.
    if is_long() { None } else { TURNS.acquire().await.ok() }
}

/// The seed of the schedule and of the clients; what the machine does in between is its own affair.
pub(crate) fn seed() -> u64 {
    let new = || SystemTime::UNIX_EPOCH.elapsed().unwrap().subsec_nanos().into();
    env::var("TOWER_IDEMPOTENCY_SEED")
        .map_or_else(|_| new(), |seed| seed.parse().expect("TOWER_IDEMPOTENCY_SEED is a number"))
}

mod mariadb {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_a_charge_beside_its_key_in_mariadb_is_made_once() {
        run(Deployment::mysql(Mode::Transactional).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_only_an_attempt_that_was_told_charges_again_with_keys_in_mariadb() {
        run(Deployment::mysql(Mode::Plain).await).await;
    }
}

mod postgresql {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_a_charge_beside_its_key_in_postgresql_is_made_once() {
        run(Deployment::postgres(Mode::Transactional).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_only_an_attempt_that_was_told_charges_again_with_keys_in_postgresql() {
        run(Deployment::postgres(Mode::Plain).await).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rolling_restart_on_postgresql_shows_clients_their_one_response_or_a_status_to_retry() {
        for mode in [Mode::Transactional, Mode::Plain] {
            restart_one_by_one(Deployment::postgres(mode).await).await;
        }
    }
}

mod redis {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_only_an_attempt_that_was_told_charges_again_with_keys_in_redis() {
        run(Deployment::redis().await).await;
    }
}

mod sqlite {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_a_charge_beside_its_key_in_sqlite_is_made_once() {
        run(Deployment::sqlite(Mode::Transactional)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn whatever_breaks_only_an_attempt_that_was_told_charges_again_with_keys_in_sqlite() {
        run(Deployment::sqlite(Mode::Plain)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rolling_restart_on_sqlite_shows_clients_their_one_response_or_a_status_to_retry() {
        for mode in [Mode::Transactional, Mode::Plain] {
            restart_one_by_one(Deployment::sqlite(mode)).await;
        }
    }
}

/// Breaks things for a while, prints what happened, and panics on a breach.
async fn run(deployment: Deployment) {
    let seed = seed();
    let campaign = Campaign::start(deployment, Manners::Rude).await;
    let clients = campaign.clients(seed);
    let faults = campaign.break_things(Rng::with_seed(seed), duration()).await;
    campaign.end(clients, seed, faults).await;
}

/// Stops one instance after the other under load, and starts it anew, as a deployment does. No client may notice more than an
/// answer after which a retry is right, and no instance may leave a request unfinished.
async fn restart_one_by_one(deployment: Deployment) {
    let seed = seed();
    let campaign = Campaign::start(deployment, Manners::Polite).await;
    let clients = campaign.clients(seed);
    for (number, instance) in campaign.instances.iter().enumerate().cycle().take(2 * INSTANCES) {
        campaign.crowd.traffic.until_busy(Some(number)).await;
        assert_eq!(with(instance, Instance::restart).await, 0, "an instance left requests unfinished");
    }
    campaign.end(clients, seed, vec!["Terminate".to_owned(); 2 * INSTANCES]).await;
}

/// How the clocks of the instances are set. Those that share a machine with their store have its clock.
fn clocks(deployment: &Deployment) -> [i32; INSTANCES] {
    // Only Linux has the library that sets clocks wrong.
    if deployment.has_the_clock_of_its_instances() || cfg!(not(target_os = "linux")) {
        return [0; INSTANCES];
    }
    installed(faketime(), "library that sets clocks wrong", "libfaketime");
    CLOCKS
}

pub(crate) struct Campaign {
    pub(crate) deployment: Arc<Deployment>,
    instances: Vec<Shared>,
    pub(crate) crowd: Arc<Crowd>,
    _turn: Option<SemaphorePermit<'static>>,
}

impl Campaign {
    pub(crate) async fn start(deployment: Deployment, manners: Manners) -> Self {
        let (deployment, turn) = (Arc::new(deployment), take_turn().await);
        let clocks = clocks(&deployment);
        let mut instances = Vec::new();
        for (number, clock) in clocks.into_iter().enumerate() {
            let mut arguments = deployment.arguments(number);
            arguments.extend(["--lease-ms", LEASE, "--delay-ms", "10"].map(str::to_owned));
            let instance = Arc::new(Mutex::new(Instance::new(arguments, clock_off_by(clock))));
            with(&instance, Instance::start).await;
            instances.push(instance);
        }
        let addresses = instances.iter().map(|instance| instance.lock().unwrap().address()).collect();
        let campaign = Self { deployment, instances, crowd: Arc::new(Crowd::new(addresses, manners)), _turn: turn };
        campaign.check_the_clocks(clocks).await;
        campaign
    }

    pub(crate) fn clients(&self, seed: u64) -> Vec<JoinHandle<()>> {
        let client = |number| tokio::spawn(Client::new(&self.crowd, seed ^ (number + 1)).charge_until_stopped());
        (0..CLIENTS).map(client).collect()
    }

    async fn end(&self, clients: Vec<JoinHandle<()>>, seed: u64, faults: Vec<String>) {
        let breaches = self.verdict(clients, seed, faults).await;
        assert!(breaches.is_empty(), "TOWER_IDEMPOTENCY_SEED={seed}: {breaches:#?}");
    }

    /// Lets the clients stop, asks for the answer of each key, stops the instances and returns the breaches in the books.
    pub(crate) async fn verdict(&self, clients: Vec<JoinHandle<()>>, seed: u64, faults: Vec<String>) -> Vec<String> {
        self.crowd.stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.await.unwrap();
        }
        let has_plain_crash = self.deployment.mode == Mode::Plain && faults.iter().any(|fault| fault == "Kill");
        let blocked = self.settle(seed, has_plain_crash).await;
        let mut codes = Vec::new();
        for instance in &self.instances {
            codes.push(with(instance, Instance::terminate).await);
        }
        let ledger = charges(&self.deployment.ledger_url()).await;
        let breaches = breaches(&self.deployment, &self.crowd.answers.seen(), &ledger, &blocked, &codes, &faults);
        let seconds = if is_long() { format!(" FAULTS_SECONDS={}", duration().as_secs()) } else { String::new() };
        println!("reproduce with TOWER_IDEMPOTENCY_SEED={seed}{seconds}");
        breaches
    }

    /// Asks each instance for a charge, which says what time it was there.
    async fn check_the_clocks(&self, clocks: [i32; INSTANCES]) {
        for (number, off) in clocks.into_iter().enumerate() {
            let address = self.crowd.addresses[number].clone();
            let key = format!("clock-{number}");
            let client = Client::new(&self.crowd, 0);
            let charged = async {
                loop {
                    match client.exchange_with(&address, &key).await {
                        Outcome::Created(created) => return created,
                        // The first statements of a server take long on a busy machine.
                        Outcome::Later(_) => sleep(Duration::from_millis(100)).await,
                        outcome => panic!("instance {number}: {outcome:?}"),
                    }
                }
            };
            let created = timeout(BLOCKED, charged).await.expect("an instance serves when it is started");
            let charge: serde_json::Value = serde_json::from_slice(&created.body).unwrap();
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
            let difference = charge["created_at"].as_i64().unwrap() / 1000 - now.cast_signed();
            assert!(
                (difference - i64::from(off)).abs() <= 10,
                "the clock of instance {number} is off by {difference} s"
            );
        }
    }

    /// Applies a fault of each kind, and then random ones until the time is over. Each begins while a request is in
    /// flight. Returns their kinds when all have ended.
    pub(crate) async fn break_things(&self, mut random: Rng, duration: Duration) -> Vec<String> {
        let end = Instant::now() + duration;
        let mut first = Fault::of_each_kind(&mut random, &self.deployment);
        let mut lasting = JoinSet::new();
        let mut kinds = Vec::new();
        while !first.is_empty() || Instant::now() < end {
            sleep(Duration::from_millis(random.u64(20..400))).await;
            let fault = first.pop().unwrap_or_else(|| Fault::draw(&mut random, &self.deployment));
            self.crowd.traffic.until_busy(fault.instance()).await;
            kinds.extend(format!("{fault:?}").split('(').next().map(str::to_owned));
            lasting.spawn(fault.apply(Arc::clone(&self.deployment), self.instances.clone()));
            // As many at the same time as there are instances.
            while lasting.len() > INSTANCES {
                lasting.join_next().await.expect("it has some").unwrap();
            }
        }
        while let Some(applied) = lasting.join_next().await {
            applied.unwrap();
        }
        for number in 0..INSTANCES {
            if let Some(network) = self.deployment.network(number) {
                network.heal();
            }
        }
        kinds
    }

    /// Asks for the answer of every key that was ever sent, and returns those that stay without.
    async fn settle(&self, seed: u64, has_plain_crash: bool) -> Vec<String> {
        let end = Instant::now() + BLOCKED;
        let keys = Arc::new(Mutex::new(self.crowd.answers.keys()));
        let mut askers = JoinSet::new();
        for number in 0..CLIENTS {
            let (keys, mut client) = (Arc::clone(&keys), Client::new(&self.crowd, seed ^ (number << 32)));
            askers.spawn(async move {
                let mut blocked = Vec::new();
                loop {
                    let Some(key) = keys.lock().unwrap().pop() else { return blocked };
                    if !client.settle(&key, end.saturating_duration_since(Instant::now()), has_plain_crash).await {
                        blocked.push(key);
                    }
                }
            });
        }
        askers.join_all().await.concat()
    }
}
