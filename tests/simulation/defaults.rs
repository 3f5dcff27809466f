//! Clients retry one key at `IdempotencyLayer::new`, with its default lease and timeouts, while its runs fail in every
//! way. The handler's side effect is outside of any step, so each entry counts.
//!
//! `TOWER_IDEMPOTENCY_SEED=0..10000` runs more histories.

use std::{
    fmt,
    future::pending,
    io,
    panic::resume_unwind,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::body::Body;
use fastrand::Rng;
use futures_util::{StreamExt, stream};
use http::{Request, Response, header::RETRY_AFTER};
use http_body_util::BodyExt;
use tokio::time::{Instant, advance, timeout};
use tower::{Layer, ServiceExt, service_fn};
use tower_idempotency::{
    Attempt, IdempotencyKey, IdempotencyLayer, MemoryStore, OnAbandoned, Outcome, Settled, Store, store::RecordId,
};

use super::{
    histories::{for_each_seed, on_paused_time},
    ledger::Ledger,
    network::{Link, pause},
    reruns::{AT_MOST_ONCE, COMMIT, Reason, SAVED_STEP},
    shop_ledger::HOUR,
    world::World,
};

const KEY: &str = "order";

/// Four default leases.
const DOUBT: Duration = Duration::from_secs(120);

const TEMPORARY: &str = "a client gets outcome-unknown with Retry-After";
const FINAL: &str = "a client gets outcome-unknown without Retry-After";
const LATE_REPLAY: &str = "a replay follows outcome-unknown";
const REFUSED: &str = "a layer without steps refuses a call";
const STALL: &str = "a key is free after a stalled claim";
const FAILED_COMMIT: &str = "a key is free after a commit that has failed in an outage";

const NO_STEPS: &str = "no step or commit starts in a layer that runs requests at most once";

const ENDINGS: [Ending; 12] = [
    Ending::Status(201),
    Ending::Status(500),
    Ending::Status(401),
    Ending::Status(429),
    Ending::Status(503),
    Ending::Interrupted,
    Ending::Crash,
    Ending::Panic,
    Ending::ServiceError,
    Ending::Hang,
    Ending::BrokenBody { is_streamed: false },
    Ending::BrokenBody { is_streamed: true },
];

#[derive(Debug, Clone, Copy)]
struct Plan {
    call: Option<Call>,
    has_scope: bool,
    /// Without a recovery, the layer refuses a step or a commit.
    has_recovery: bool,
    /// Without `run_timeout`, a run that hangs ends with its process.
    has_run_timeout: bool,
    /// Whether this is the control, which the oracle judges as if it had the default.
    asks_for_reruns: bool,
}

/// What a handler does after its side effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Decision,
    Step,
    Commit,
}

#[derive(Debug, Clone, Copy)]
enum Ending {
    Status(u16),
    Interrupted,
    Crash,
    Panic,
    ServiceError,
    Hang,
    BrokenBody { is_streamed: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reply {
    Broken,
    Retryable,
    Final,
    Blocked { is_final: bool },
}

/// What the oracle for blocked keys knows about a history.
#[derive(Debug, Default)]
struct Story {
    entries: usize,
    entered_at: Option<Instant>,
    /// Whether a run has panicked or had a step refused, after which `outcome-unknown` is final at once.
    is_broken_off: bool,
    /// Whether the latest entry into the handler has not asked for a rerun, or not yet.
    may_block: bool,
    /// Whether a process has died with what it knew, or an operator has let two runs overlap.
    is_disturbed: bool,
    troubles: Vec<&'static str>,
}

#[derive(Clone)]
struct Process {
    plan: Plan,
    story: Arc<Mutex<Story>>,
    link: Link,
    layer: IdempotencyLayer<Link>,
}

#[test]
fn a_plain_request_enters_its_handler_again_only_for_a_reason() {
    let report = for_each_seed(1_000, 50_000, |seed, report| {
        let (plan, ledger) = on_paused_time(seed, history(seed, false));
        report.lock().unwrap().add_history(seed, &plan, &ledger);
    });
    let reasons = [Reason::ReleasingStatus, Reason::Interrupted, Reason::Operator, Reason::Expiry].map(Reason::event);
    let events = [SAVED_STEP, COMMIT, TEMPORARY, FINAL, LATE_REPLAY, REFUSED, STALL, FAILED_COMMIT].map(str::to_owned);
    report.require(reasons.into_iter().chain(events).chain(ENDINGS.map(|ending| format!("{ending:?}"))));
}

#[test]
fn the_oracle_notices_a_layer_that_reruns_in_half_of_all_histories() {
    let (histories, noticed) = (AtomicUsize::new(0), AtomicUsize::new(0));
    for_each_seed(300, 3_000, |seed, _| {
        let (_, ledger) = on_paused_time(seed, history(seed, true));
        histories.fetch_add(1, Relaxed);
        noticed.fetch_add(usize::from(ledger.lock().broken == Some(AT_MOST_ONCE)), Relaxed);
    });
    let (histories, noticed) = (histories.into_inner(), noticed.into_inner());
    println!("the oracle has noticed a rerun in {noticed} of {histories} histories");
    assert!(2 * noticed >= histories);
}

async fn history(seed: u64, asks_for_reruns: bool) -> (Plan, Ledger) {
    let mut rng = Rng::with_seed(seed).fork();
    let call = [Call::Decision, Call::Step, Call::Commit, Call::Commit].get(rng.usize(..8)).copied();
    // The simulated database keeps receipts only for keys with a scope.
    let has_scope = rng.bool() || call == Some(Call::Commit);
    let has_recovery = matches!(call, Some(Call::Step | Call::Commit)) && rng.u8(..3) > 0;
    let plan = Plan { call, has_scope, has_recovery, has_run_timeout: rng.u8(..4) == 0, asks_for_reruns };
    let (ledger, store) = (Ledger::new(seed), Arc::new(MemoryStore::new()));
    let id = RecordId::new(if has_scope { "shop" } else { "" }.into(), IdempotencyKey::new(KEY).unwrap());
    ledger.lock().reruns.id = Some(id.clone());
    ledger.lock().reruns.allows_steps = has_recovery;
    let story = Arc::<Mutex<Story>>::default();
    let start =
        |number| Process::start(plan, Arc::clone(&story), Link::new(number, ledger.clone(), Arc::clone(&store)));
    let mut processes = [start(0), start(1)];

    for _ in 0..rng.u8(3..10) {
        let number = rng.usize(..2);
        if processes[number].link.is_dead() {
            processes[number] = start(number);
            story.lock().unwrap().is_disturbed = true;
        }
        if rng.u8(..10) == 0 {
            processes[number].link.stall(Duration::from_secs(rng.u64(20..300)));
            story.lock().unwrap().troubles.push(STALL);
        }
        let patience = Duration::from_millis(rng.choice([100, 3_000, 60_000, 60_000]).unwrap());
        tokio::spawn(timeout(patience, processes[number].clone().call()));
        // The end of the lease and the end of the doubt lie between these.
        pause(rng.choice([50, 1_000, 10_000, 40_000, 100_000, 200_000]).unwrap()).await;
        if rng.u8(..20) == 0 {
            let cli = IdempotencyLayer::new(Link::reliable(ledger.clone(), Arc::clone(&store)));
            let settled = if rng.bool() { cli.resume(&id).await } else { cli.release(&id).await };
            ledger.note(format!("the operator resumes or releases the key: {settled:?}"));
            ledger.lock().reruns.allow(matches!(settled, Ok(Settled::Done)).then_some(Reason::Operator));
            story.lock().unwrap().is_disturbed = true;
        }
    }

    ledger.note("the faults stop".to_owned());
    ledger.lock().is_healed = true;
    // The longest outage ends, and so do the looks for the last failed claim.
    pause(600_000).await;
    let Story { may_block, is_disturbed, .. } = *story.lock().unwrap();
    if !may_block && !is_disturbed && !processes.iter().any(|process| process.link.is_dead()) {
        let is_free = !matches!(processes[0].clone().call().await, Reply::Blocked { .. });
        ledger.lock().require(is_free, "a key is free if its handler has not started, or has asked for a rerun");
        story.lock().unwrap().troubles.iter().for_each(|trouble| ledger.occurs(*trouble));
    }

    ledger.note("both processes are replaced".to_owned());
    processes.iter().for_each(|process| process.link.kill());
    pause(200_000).await;
    let is_final = matches!(start(0).call().await, Reply::Final | Reply::Blocked { is_final: true });
    ledger.lock().require(is_final, "four leases after the end of its lease, a key has a final response");

    if has_recovery {
        return (plan, ledger);
    }
    advance(25 * HOUR).await;
    let has_expired = store.lookup(&id).await.unwrap().is_none();
    ledger.lock().require(has_expired, "a record expires by itself, even if it blocks its retries");
    if rng.u8(..10) == 0 {
        ledger.lock().receipts.clear();
        ledger.lock().reruns.allow(Some(Reason::Expiry));
        start(0).call().await;
    }
    (plan, ledger)
}

impl Story {
    /// Returns the number of this entry into the handler.
    fn enter(&mut self) -> usize {
        self.may_block = true;
        self.entered_at = Some(Instant::now());
        self.entries += 1;
        self.entries
    }

    /// Returns whether a call of the latest run may still be under way, as after a crash or a timeout.
    fn is_in_doubt(&self) -> bool {
        !self.is_broken_off && self.entered_at.is_some_and(|entry| entry.elapsed() < DOUBT)
    }
}

impl Process {
    fn start(plan: Plan, story: Arc<Mutex<Story>>, link: Link) -> Self {
        let mut layer = IdempotencyLayer::new(link.clone());
        if plan.has_scope {
            layer = layer.scope(|_| Some("shop".into()));
        }
        if plan.has_recovery {
            // The scan is off, so only retries enter the work.
            layer = layer.recover(KEY, async |_| Err("the recovery never runs".into())).without_search();
        }
        if plan.has_run_timeout {
            layer = layer.run_timeout(Duration::from_secs(20));
        }
        if plan.asks_for_reruns {
            layer = layer.on_abandoned(OnAbandoned::Rerun).lease(Duration::from_secs(30));
        }
        Self { plan, story, link, layer }
    }

    async fn call(self) -> Reply {
        let ledger = self.link.ledger.clone();
        let layer = self.layer.clone();
        let story = Arc::clone(&self.story);
        let was_in_doubt = story.lock().unwrap().is_in_doubt();
        let handle =
            move |request: Request<_>| self.clone().handle(request.extensions().get::<Attempt>().unwrap().clone());
        let request = Request::post("/").header("idempotency-key", KEY).body(Body::empty()).unwrap();
        let Ok(response) = layer.layer(service_fn(handle)).oneshot(request).await else { return Reply::Broken };
        let (head, body) = response.into_parts();
        let Ok(body) = body.collect().await else { return Reply::Broken };
        let is_blocked = String::from_utf8_lossy(&body.to_bytes()).contains("outcome-unknown");
        let is_retryable = head.headers.contains_key(RETRY_AFTER);
        ledger.note(format!("a client gets {}, blocked: {is_blocked}, retryable: {is_retryable}", head.status));
        if is_blocked {
            ledger.occurs(if is_retryable { TEMPORARY } else { FINAL });
            let is_early = !is_retryable && was_in_doubt && story.lock().unwrap().is_in_doubt();
            ledger.lock().require(!is_early, "only a panic and a refused step are final at once");
        }
        if head.headers.contains_key("idempotent-replayed") && ledger.lock().occurred.contains(TEMPORARY) {
            ledger.occurs(LATE_REPLAY);
        }
        match (is_blocked, is_retryable) {
            (true, _) => Reply::Blocked { is_final: !is_retryable },
            (false, true) => Reply::Retryable,
            (false, false) => Reply::Final,
        }
    }

    async fn handle(self, attempt: Attempt) -> Result<Response<Body>, &'static str> {
        let Self { plan, story, link, .. } = self;
        let ledger = &link.ledger;
        let entry = story.lock().unwrap().enter();
        link.hazard().await;
        ledger.note(format!("the handler is entered as attempt {}", attempt.number()));
        ledger.lock().handler_is_entered();
        // A commit records no intent, so one that fails in an outage is a case of its own.
        let odds = if plan.has_recovery && plan.call == Some(Call::Commit) { 2 } else { 8 };
        if ledger.roll("failover", odds) == odds - 1 {
            link.cut_off(Duration::from_secs(20 + ledger.roll("failover", 150)));
        }
        link.work().await;
        let call = plan.call.filter(|_| ledger.roll("call", 4) < 3);
        let is_refused = matches!(call, Some(Call::Step | Call::Commit)) && !plan.has_recovery && !plan.asks_for_reruns;
        if is_refused {
            ledger.occurs(REFUSED);
            story.lock().unwrap().is_broken_off = true;
        }
        let has_failed = match call {
            Some(call) => !make(call, &attempt, &link, || ledger.lock().require(!is_refused, NO_STEPS)).await,
            None => false,
        };
        if has_failed && !is_refused && call == Some(Call::Commit) && link.cut_until() > Instant::now() {
            story.lock().unwrap().troubles.push(FAILED_COMMIT);
        }
        let luck = ledger.roll("ending", ENDINGS.len() as u64) as usize;
        let ending = match luck {
            0 if has_failed => Ending::Status(500),
            _ if has_failed && ledger.roll("retryable", 2) == 1 => Ending::Status(503),
            _ => ENDINGS[luck],
        };
        link.hazard().await;
        ledger.note(format!("attempt {} ends with {ending:?}", attempt.number()));
        ledger.occurs(format!("{ending:?}"));
        let respond = |status, stated: Option<Outcome>, body| {
            let reason = Reason::of_response(status, stated, false).filter(|_| !is_refused);
            ledger.lock().reruns.allow(reason);
            let mut story = story.lock().unwrap();
            story.may_block &= reason.is_none() || entry < story.entries;
            let head = stated.into_iter().fold(Response::builder(), |head, outcome| head.extension(outcome));
            Ok(head.status(status).body(body).unwrap())
        };
        match ending {
            Ending::Status(status) => respond(status, None, Body::from("a response")),
            Ending::Interrupted => respond(504, Some(Outcome::Interrupted), Body::empty()),
            Ending::BrokenBody { is_streamed } => respond(201, None, broken_body(if is_streamed { 4000 } else { 10 })),
            Ending::ServiceError => Err("the service fails"),
            // Unlike `panic!`, this prints nothing.
            Ending::Panic => {
                story.lock().unwrap().is_broken_off = true;
                resume_unwind(Box::new(()))
            }
            Ending::Crash => {
                link.kill();
                pending().await
            }
            Ending::Hang => pending().await,
        }
    }
}

/// Returns whether the call has succeeded. Its closure calls `on_start` first.
async fn make(call: Call, attempt: &Attempt, link: &Link, on_start: impl Fn()) -> bool {
    let work = async || {
        on_start();
        link.work().await;
        link.hazard().await;
        if link.ledger.roll("work", 4) == 3 { Err(()) } else { Ok(()) }
    };
    let result = match call {
        Call::Decision => attempt.decide("price", work).await,
        Call::Step => attempt.step("charge", |_| work()).await,
        Call::Commit => {
            let commit = attempt.commit_once("book", |receipt| async move {
                work().await?;
                link.commit(0, "book", &|| receipt.statement(&())).await.then_some(()).ok_or(())
            });
            commit.await
        }
    };
    link.ledger.note(format!("{call:?} returns {result:?}"));
    result.is_ok()
}

/// Returns a body that fails after two parts, with this pause before each.
fn broken_body(milliseconds: u64) -> Body {
    Body::from_stream(stream::iter(0..3).then(move |part| async move {
        pause(milliseconds).await;
        if part < 2 { Ok("a part") } else { Err(io::Error::other("broken")) }
    }))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{self:?}")
    }
}
