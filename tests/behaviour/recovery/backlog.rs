//! The backlog of an outage drains automatically, even through a rate-limited gateway.

use std::collections::HashMap;

use tokio::time::Instant;
use tower_idempotency::StepError;

use super::app::*;

const SECOND: Duration = Duration::from_secs(1);

/// The gateway's rate limit, in calls a second.
const LIMIT: usize = 40;

/// A gateway that is down at first, and never accepts a key that begins with `bad`.
struct RateLimitedGateway {
    start: Instant,
    outage: Duration,
    latency: Duration,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// The calls of recoveries, in each second and for each key.
    per_second: HashMap<u64, usize>,
    per_key: HashMap<String, Vec<Duration>>,
    paid: usize,
}

impl RateLimitedGateway {
    fn new(outage: Duration, latency: Duration) -> Arc<Self> {
        Arc::new(Self { start: Instant::now(), outage, latency, seen: Mutex::default() })
    }

    async fn charge(&self, key: &str) -> Result<(), &'static str> {
        let now = self.start.elapsed();
        let calls = {
            let mut seen = self.seen.lock().unwrap();
            seen.per_key.entry(key.to_owned()).or_default().push(now);
            *seen.per_second.entry(now.as_secs()).and_modify(|calls| *calls += 1).or_insert(1)
        };
        let is_accepted = now >= self.outage && calls <= LIMIT && !key.starts_with("bad");
        if !self.latency.is_zero() {
            sleep(if is_accepted { self.latency } else { self.latency / 10 }).await;
        }
        is_accepted.then(|| self.seen.lock().unwrap().paid += 1).ok_or("502 or 429")
    }

    fn paid(&self) -> usize {
        self.seen.lock().unwrap().paid
    }

    fn instance(self: &Arc<Self>, store: &Arc<MemoryStore>) -> Once {
        let gateway = self.clone();
        Once::new(store.clone()).resumable().recover_from("order", async move |attempt, ()| {
            attempt.step("charge", |_| gateway.charge(attempt.key().as_str())).await
        })
    }
}

async fn fail(once: &Once, key: String) {
    let work = async |attempt: Attempt| {
        attempt.decide("order", async || Ok(())).await?;
        attempt.step("charge", async |_| Err::<(), _>("502")).await
    };
    let error = once.key("shop", key).run(work).await.unwrap_err();
    assert!(matches!(error, tower_idempotency::OnceError::Failed(StepError::Failed("502"))));
}

/// Returns the minutes from the end of the outage until all orders are paid, up to 180.
async fn drain(orders: usize, outage: Duration, latency: Duration, instances: usize) -> u32 {
    let (gateway, store) = (RateLimitedGateway::new(outage, latency), Arc::new(MemoryStore::new()));
    let instances = Vec::from_iter((0..instances).map(|_| gateway.instance(&store)));
    for order in 0..orders {
        fail(&instances[order % instances.len()], order.to_string()).await;
        sleep(SECOND / 50).await;
    }
    tokio::time::sleep_until(gateway.start + outage).await;
    let mut minutes = 0;
    while gateway.paid() < orders && minutes < 180 {
        sleep(MINUTE).await;
        minutes += 1;
    }
    assert!(gateway.paid() <= orders);
    minutes
}

#[tokio::test(start_paused = true)]
async fn a_backlog_drains_within_one_backoff_at_a_gateway_with_a_rate_limit() {
    for (latency, instances) in [(SECOND / 5, 1), (Duration::ZERO, 2)] {
        let minutes = drain(300, 8 * MINUTE, latency, instances).await;
        assert!(minutes <= 10, "{minutes} minutes with {latency:?} and {instances} instances");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "it takes minutes, so `just release-check` runs it"]
async fn a_backlog_of_1500_orders_drains_within_90_minutes() {
    let (slow, instant) = (SECOND / 5, Duration::ZERO);
    for (outage, latency, instances) in [(20, slow, 1), (20, instant, 4), (140, instant, 1), (140, slow, 3)] {
        let minutes = drain(1500, outage * MINUTE, latency, instances).await;
        println!("outage of {outage} minutes, latency {latency:?}, {instances} instances: {minutes} minutes");
        assert!(minutes <= 90);
    }
}

#[tokio::test(start_paused = true)]
async fn failing_recoveries_slow_down_and_spread_out_within_their_backoff() {
    let gateway = RateLimitedGateway::new(DAY, Duration::ZERO);
    let once = gateway.instance(&Arc::default());
    for order in 0..100 {
        fail(&once, order.to_string()).await;
    }
    sleep(38 * MINUTE).await;
    let seen = gateway.seen.lock().unwrap();
    assert!(seen.per_second.values().all(|calls| *calls <= LIMIT), "{:?}", seen.per_second);
    for (number, backoff) in [(1, 10 * MINUTE), (2, 20 * MINUTE)] {
        let pauses = Vec::from_iter(seen.per_key.values().map(|calls| calls[number] - calls[number - 1]));
        let (shortest, longest) = (*pauses.iter().min().unwrap(), *pauses.iter().max().unwrap());
        assert!(backoff * 3 / 4 <= shortest && longest <= backoff + 5 * SECOND, "{shortest:?} to {longest:?}");
        assert!(longest - shortest > backoff / 8, "{shortest:?} to {longest:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn recoveries_that_always_fail_do_not_delay_a_healthy_one() {
    let gateway = RateLimitedGateway::new(Duration::ZERO, Duration::ZERO);
    let once = gateway.instance(&Arc::default());
    for order in 0..200 {
        fail(&once, format!("bad-{order}")).await;
    }
    // The others are at their second recovery when this one is due.
    sleep(9 * MINUTE - SECOND).await;
    fail(&once, "good".into()).await;
    sleep(5 * MINUTE + 3 * SECOND).await;
    assert_eq!(gateway.paid(), 1);
}
