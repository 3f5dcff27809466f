//! Runs that a test drives by hand, so that it can interleave the steps of several instances.

use futures_util::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use super::*;

/// Longer than any other wait, so a lease is renewed only if a test sleeps for that.
pub(crate) const LEASE: Duration = Duration::from_secs(60 * 60);

pub(crate) type Shared = Arc<Faulty<MemoryStore>>;

/// What the caller of a run gets. A result is the number of the attempt that has produced it.
pub(crate) type Ended = Result<Ran<u32>, OnceError<BoxError>>;

/// A run of the key `k`, whose work waits until the test ends it.
pub(crate) struct Run {
    pub(crate) attempt: Attempt,
    result: oneshot::Sender<Result<u32, BoxError>>,
    /// A recovery has no caller.
    caller: Option<JoinHandle<Ended>>,
}

/// Receives runs as they start.
pub(crate) struct Started(mpsc::UnboundedReceiver<Run>);

pub(crate) fn shared() -> Shared {
    Arc::new(Faulty::new(MemoryStore::new()))
}

/// Returns a store whose reply to each claim, completion and lookup takes so long.
pub(crate) fn with_latency(latency: Duration) -> Shared {
    let store = shared();
    for operation in [Operation::Claim, Operation::Complete, Operation::Lookup] {
        store.fail_all(operation, Fault::DelayAfter(latency));
    }
    store
}

pub(crate) fn instance(store: &Shared) -> Once {
    Once::new(Arc::clone(store)).lease(LEASE)
}

pub(crate) async fn key_status(store: &Shared) -> KeyStatus<u32> {
    instance(store).status(&id("k")).await.unwrap()
}

/// Returns work that hands each of its runs to the test.
pub(crate) fn by_hand() -> (impl Fn(Attempt) -> BoxFuture<'static, Result<u32, BoxError>> + Clone, Started) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let work = move |attempt| {
        let (result, ended) = oneshot::channel();
        let _ = sender.send(Run { attempt, result, caller: None });
        async { ended.await? }.boxed()
    };
    (work, Started(receiver))
}

impl Started {
    pub(crate) async fn next(&mut self) -> Run {
        timeout(LEASE / 4, self.0.recv()).await.ok().flatten().expect("a run starts")
    }
}

impl Run {
    pub(crate) async fn start(once: &Once) -> Self {
        let (work, mut started) = by_hand();
        let caller = tokio::spawn(once.key("tenant", "k").run(work));
        Self { caller: Some(caller), ..started.next().await }
    }

    /// Ends the lease of the key's run, as the store does while a process is paused, and starts a retry.
    pub(crate) async fn take_over(store: &Shared, once: &Once) -> Self {
        end_lease_of(store.inner(), &id("k")).await;
        Self::start(once).await
    }

    /// Calls a step, and returns the number of the attempt in which its work has run.
    pub(crate) async fn step(&self, name: &str) -> Result<u32, StepError<()>> {
        self.attempt.step(name, async |_| Ok(self.attempt.number())).await
    }

    /// The same for an item, which may start although a step is unresolved.
    pub(crate) async fn item(&self, name: &str) -> Result<u32, StepError<()>> {
        self.attempt.item(name, async |_| Ok(self.attempt.number())).await
    }

    /// Calls a step whose work ends by injecting a fault, which so meets the write of its result, and not of its intent.
    pub(crate) async fn step_then(&self, name: &str, inject: impl FnOnce()) -> Result<u32, StepError<()>> {
        let work = async |_| {
            inject();
            Ok(self.attempt.number())
        };
        self.attempt.step(name, work).await
    }

    pub(crate) async fn succeed(self) -> Ended {
        let number = self.attempt.number();
        self.end(Ok(number)).await.expect("only a recovery has no caller")
    }

    pub(crate) async fn fail(self) {
        self.end(Err("interrupted".into())).await;
    }

    pub(crate) async fn end(self, result: Result<u32, BoxError>) -> Option<Ended> {
        self.result.send(result).unwrap();
        match self.caller {
            Some(caller) => Some(caller.await.unwrap()),
            // Paused time passes only once the recovery has made its final write.
            None => sleep(Duration::from_millis(1)).map(|()| None).await,
        }
    }
}
