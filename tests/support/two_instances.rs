//! Two instances of a recipe that share a store, under a failover and a crash. The tests need paused time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep, timeout};
use tower_idempotency::{
    MemoryStore,
    testing::{Fault, Faulty, Operation},
};

/// How long the retry rules tell a client to keep retrying.
const DEADLINE: Duration = Duration::from_secs(300);

const SECOND: Duration = Duration::from_secs(1);

/// One instance's connection to the store.
pub type Link = Arc<Faulty<Arc<MemoryStore>>>;

/// The side effect of a handler, which takes two seconds.
#[derive(Clone, Default)]
pub struct Work(Arc<AtomicUsize>);

impl Work {
    pub async fn run(self) {
        self.0.fetch_add(1, SeqCst);
        sleep(2 * SECOND).await;
    }
}

/// What a client's retries have needed in order to succeed.
#[derive(Debug, Default)]
pub struct Retries {
    /// The status of each retry before the successful one.
    pub rejections: Vec<u16>,
    /// The duration of the slowest retry.
    pub slowest: Duration,
}

/// Asserts that a failover of two minutes runs nothing twice, and that retries succeed in time after a crash. Returns
/// the retries after the crash.
///
/// `start` starts an instance, and returns a function that sends the request to it and returns the status.
pub async fn survives_failover_and_crash<S: AsyncFn() -> u16>(start: impl AsyncFn(Link, Work) -> S) -> Retries {
    // The last outage is the control, which outlasts the lease.
    for (outage, runs) in [(60, 1), (120, 1), (200, 2)] {
        let (work, _) = lose_store(&start, Some(outage * SECOND)).await;
        assert_eq!(work.0.load(SeqCst), runs, "the runs in an outage of {outage} s");
    }
    let (work, retries) = lose_store(&start, None).await;
    assert_eq!(work.0.load(SeqCst), 2, "the runs after a crash");
    retries
}

/// Asserts that a failover runs nothing twice even if it outlasts the lease, and that the retries end in a replay.
pub async fn replays_after_any_failover<S: AsyncFn() -> u16>(start: impl AsyncFn(Link, Work) -> S) {
    for outage in [60, 120, 200] {
        let (work, _) = lose_store(&start, Some(outage * SECOND)).await;
        assert_eq!(work.0.load(SeqCst), 1, "the runs in an outage of {outage} s");
    }
}

/// Makes the calls of an instance fail until its link is healed.
pub fn disconnect<S>(link: &Faulty<S>) {
    for operation in [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup] {
        link.fail_all(operation, Fault::BeforeEffect);
    }
}

/// Disconnects the owner from the store during its run, and retries at the other instance. Without the length of an
/// outage, the owner never reconnects, as after a crash.
async fn lose_store<S: AsyncFn() -> u16>(
    start: &impl AsyncFn(Link, Work) -> S,
    outage: Option<Duration>,
) -> (Work, Retries) {
    let store = Arc::new(MemoryStore::new());
    let work = Work::default();
    let link = Arc::new(Faulty::new(Arc::clone(&store)));
    let owner = start(Arc::clone(&link), work.clone()).await;
    let other = start(Arc::new(Faulty::new(store)), work.clone()).await;

    timeout(SECOND, owner()).await.expect_err("the client disconnects during the run");
    disconnect(&link);
    if let Some(outage) = outage {
        sleep(outage).await;
        // The retry reaches the store before the owner does.
        tokio::spawn(async move {
            sleep(10 * SECOND).await;
            link.heal();
        });
    }
    let retries = timeout(DEADLINE - outage.unwrap_or_default(), retry(other)).await;
    (work, retries.expect("a retry succeeds before the client gives up"))
}

async fn retry(send: impl AsyncFn() -> u16) -> Retries {
    let mut retries = Retries::default();
    loop {
        let sent = Instant::now();
        let status = send().await;
        retries.slowest = retries.slowest.max(sent.elapsed());
        if status == 200 {
            return retries;
        }
        retries.rejections.push(status);
        sleep(SECOND).await;
    }
}

/// Returns the duration that a page's example passes to an option.
pub fn printed(page: &str, option: &str) -> Duration {
    let (_, rest) = page.split_once(&format!(".{option}(Duration::from_secs(")).expect("the page sets this option");
    Duration::from_secs(rest.split(')').next().unwrap().parse().unwrap())
}
