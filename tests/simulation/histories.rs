//! Clients retry one key on several instances while things break. Then the faults stop, and the key has to finish.
//!
//! `TOWER_IDEMPOTENCY_SEED=7 scripts/test simulation` repeats one history and prints all of it if it fails.

use std::{collections::BTreeMap, env, sync::Arc, thread, time::Duration};

use bytes::Bytes;
use fastrand::Rng;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::{runtime::Builder, time::timeout};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{
    Attempt, IdempotencyLayer, MemoryStore, OnAbandoned, Once, OnceError, Outcome, Rejection, Verdict,
};

use super::{
    ledger::Ledger,
    network::{Link, STORE_TIMEOUT, pause},
    program::{Failure, Node, OUR_FAILURE, run},
};

#[derive(Debug)]
struct Setup {
    is_http: bool,
    has_transaction: bool,
    waits: bool,
    policy: OnAbandoned,
    program: Node,
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Success(String),
    Declined,
    OutcomeUnknown,
    TryAgain,
}

#[derive(Clone)]
struct Instance {
    setup: Arc<Setup>,
    link: Link,
    layer: IdempotencyLayer<Link>,
}

impl Instance {
    fn start(setup: Arc<Setup>, link: Link) -> Self {
        let new = if setup.has_transaction { IdempotencyLayer::transactional } else { IdempotencyLayer::new };
        let layer = new(link.clone())
            .lease(Duration::from_millis(1200))
            .store_timeout(Duration::from_millis(STORE_TIMEOUT))
            .on_abandoned(setup.policy.clone());
        Self { layer: if setup.waits { layer.wait(Duration::from_secs(2)) } else { layer }, setup, link }
    }

    async fn call(self) -> Answer {
        let ledger = self.link.ledger.clone();
        let answer = if self.setup.is_http { self.request().await } else { self.message().await };
        if let Answer::Success(success) = &answer {
            ledger.lock().success(success);
        }
        answer
    }

    async fn request(self) -> Answer {
        let handler = service_fn(move |request: Request<_>| {
            let (setup, link) = (Arc::clone(&self.setup), self.link.clone());
            let attempt = request.extensions().get::<Attempt>().unwrap().clone();
            async move {
                let head = Response::builder();
                let (head, body) = match run(&setup.program, link, attempt).await {
                    Ok(success) => (head, success),
                    Err(Failure::NothingDone) => (head.status(503), String::new()),
                    Err(Failure::Interrupted) => (head.status(504).extension(Outcome::Interrupted), String::new()),
                    Err(Failure::Declined) => (head.status(402), String::new()),
                    Err(failure @ Failure::Uncommitted(_)) => {
                        (head.status(402).extension(Outcome::Done), format!("{failure:?}"))
                    }
                    Err(Failure::Ours) => (head.status(500), OUR_FAILURE.to_owned()),
                    Err(failure) => return Err(failure),
                };
                Ok(head.body(Full::<Bytes>::from(body)).unwrap())
            }
        });
        let request = Request::post("/").header("idempotency-key", "k").body(Full::<Bytes>::default()).unwrap();
        let Ok(response) = self.layer.layer(handler).oneshot(request).await else { return Answer::TryAgain };
        let status = response.status().as_u16();
        let body = String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap();
        match status {
            200 => Answer::Success(body),
            402 => Answer::Declined,
            _ if body.contains("outcome-unknown") => Answer::OutcomeUnknown,
            _ => Answer::TryAgain,
        }
    }

    async fn message(self) -> Answer {
        let Self { setup, link, layer } = self;
        let work = Once::from(layer).key("", "k").run(async move |attempt| run(&setup.program, link, attempt).await);
        match work.nothing_done_if(|failure| *failure == Failure::NothingDone).await {
            Ok(ran) => Answer::Success(ran.into_result()),
            Err(OnceError::Refused(Rejection::OutcomeUnknown)) => Answer::OutcomeUnknown,
            Err(_) => Answer::TryAgain,
        }
    }
}

async fn history(seed: u64) -> (Arc<Setup>, Ledger) {
    let mut rng = Rng::with_seed(seed);
    let policy = match rng.u8(..5) {
        0 => OnAbandoned::Refuse,
        1 => OnAbandoned::ask(async |_| {
            pause(30).await;
            Verdict::Rerun
        }),
        _ => OnAbandoned::Rerun,
    };
    let ledger = Ledger::new(rng.fork(), matches!(policy, OnAbandoned::Refuse));
    let has_transaction = rng.bool();
    let program = Node::generate(&mut rng, String::new(), has_transaction);
    let setup = Arc::new(Setup { is_http: rng.bool(), has_transaction, waits: rng.bool(), policy, program });
    let store = Arc::new(MemoryStore::new());
    let start = |number| Instance::start(Arc::clone(&setup), Link::new(number, ledger.clone(), Arc::clone(&store)));
    let mut instances: Vec<_> = (0..rng.usize(2..=3)).map(start).collect();
    let count = instances.len();
    let mut live = |number: usize| {
        if instances[number].link.is_dead() {
            instances[number] = start(number);
        }
        instances[number].clone()
    };

    for _ in 0..rng.u8(3..12) {
        tokio::spawn(timeout(Duration::from_millis(rng.u64(..8000)), live(rng.usize(..count)).call()));
        pause(rng.u64(..1200)).await;
    }
    ledger.lock().is_healed = true;
    ledger.note("the faults stop".to_owned());
    for number in 0..count {
        let left = live(number).layer.drain(Duration::from_secs(120)).await;
        ledger.lock().require(left == 0, "every run ends");
    }
    // Late calls arrive, networks return, and leases end.
    pause(8000).await;
    for number in 0..count {
        let answer = live(number).call().await;
        let mut ledger = ledger.lock();
        let has_reason = ledger.refuses_reruns && (ledger.has_effect || ledger.may_be_unknown);
        ledger.require(answer != Answer::TryAgain, "once faults stop, every key finishes");
        ledger
            .require(answer != Answer::OutcomeUnknown || has_reason, "a key waits for an operator only with a reason");
    }
    (setup, ledger)
}

fn simulate(seed: u64) -> (Arc<Setup>, Ledger) {
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(history(seed))
}

#[test]
fn generated_handlers_keep_every_promise_under_faults() {
    let (seeds, lines) = match env::var("TOWER_IDEMPOTENCY_SEED").map(|seed| seed.parse().unwrap()) {
        Ok(seed) => (seed..seed + 1, usize::MAX),
        Err(_) if env::var_os("TOWER_IDEMPOTENCY_THOROUGH").is_some() => (0..100_000, 30),
        Err(_) => (0..1_000, 30),
    };
    let judge = |seed| {
        let (setup, ledger) = simulate(seed);
        let ledger = ledger.lock();
        let (promise, length) = (ledger.broken?, ledger.history.len());
        let end = ledger.history[length.saturating_sub(lines)..].join("\n");
        Some((promise, (length, format!("seed {seed}: {setup:?}\n{end}"))))
    };
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let mut broken = BTreeMap::<_, Vec<_>>::new();
    thread::scope(|scope| {
        let shares = (0..threads).map(|first| seeds.clone().skip(first).step_by(threads).filter_map(judge));
        let workers: Vec<_> = shares.map(|share| scope.spawn(|| share.collect::<Vec<_>>())).collect();
        for (promise, history) in workers.into_iter().flat_map(|worker| worker.join().unwrap()) {
            broken.entry(promise).or_default().push(history);
        }
    });
    for (promise, histories) in &broken {
        println!(
            "\n{} histories break \"{promise}\". The shortest is {}",
            histories.len(),
            histories.iter().min().unwrap().1
        );
    }
    assert!(broken.is_empty(), "broken promises: {:?}", broken.keys());
}

#[test]
fn a_seed_repeats_its_history() {
    for seed in 0..100 {
        assert_eq!(simulate(seed).1.lock().history, simulate(seed).1.lock().history, "seed {seed}");
    }
}
