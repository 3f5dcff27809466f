//! Runs scripts as the attempts of one key, and checks the report of each.
//!
//! ```text
//! check(RESUMABLE, &[
//!     ("step charge; commit book { fail }", "ran charge, ran book, 500"),
//!     ("step charge; commit book",          "ran book, committed book, 201"),
//! ]).await;
//! ```
//!
//! Each attempt runs on a new instance, and its lease ends with it. The test needs `start_paused = true`.
//!
//! # Modes
//!
//! `PLAIN`, `RECOMMENDED` and `RESUMABLE` configure the layer. No mode stores a 5xx. For a recovery, add
//! `.with_recover()`, or `.with_recover_from()` and a decision with the name `order`.
//!
//! A plain layer has steps only with a recovery or with `on_abandoned`. So `PLAIN` and `RECOMMENDED` set
//! `OnAbandoned::Rerun` unless they have a recovery. `.without_rerun()` leaves that option out.
//!
//! # Scripts
//!
//! Semicolons separate the statements. A script stops at its first error, and otherwise responds with 201. An unknown
//! word fails the test, even in a body that never runs.
//!
//! | statement | meaning |
//! | --- | --- |
//! | `step a`, `item a`, `decide a` | that call, whose closure runs an optional body: `step a { fail }` |
//! | `commit a`, `commit_item a` | `commit_once` or `commit_item`, whose transaction commits after an optional body |
//! | `once a` | a nested run of [`Scenario::once`] with the key `a`, and an optional body |
//! | `unpolled_once a` | creates that run, and never polls it |
//! | `skip a`, `retract a`, `read a`, `list` | `skip_step`, `retract_step`, `step_result` and `steps` |
//! | `fail` | stops with an error, which becomes a 500 |
//! | `respond 404`, `respond 404 Done` | stops with an error that becomes this status, and optionally this `Outcome` |
//! | `return business_error` | ends a commit's closure with `Ok(Err(..))`, without committing |
//! | `return unserializable`, `return too_large` | ends another closure with a result that cannot be saved |
//! | `try { }`, `do { }` | runs the body, and ignores its error or passes it on |
//! | `join { }` | runs the statements of the body concurrently, and waits for all of them |
//! | `spawn { }` | runs the body in a task, and does not wait for it |
//! | `sleep 2s`, `timeout 500ms { }` | waits, or cancels the body after that time and continues |
//! | `send` | in a commit, sends its transaction, which is delayed in the network |
//! | `arrive a` | the database gets the transaction that the commit `a` has sent last |
//! | `crash` | stops with 500, and no further write of this instance reaches the store |
//! | `retry { }` | the lease ends, and another instance runs the body as an attempt |
//! | `recover { }`, `recover_from { }` | as a whole script: no request comes, and this function runs the body |
//!
//! These statements act on the store. A `CALL` is `renew`, which also writes the steps, `complete` or `lookup`. A fault
//! affects only the current instance, and not the store of its nested runs. To break that one, pass a `Once` on a
//! `Faulty` store to [`Scenario::with_once`].
//!
//! * `store is down`, `store fails every CALL` and `store heals`
//! * `store fails next CALL`, `store hangs on next CALL` and `store delays next CALL by 2s`
//! * `store loses reply to next CALL` and `store delays reply to next CALL by 2s`
//! * `store loses record`, and `store clears header NAME` for a header of the step list
//!
//! # Reports
//!
//! A report lists these events in their order. A replayed call has none.
//!
//! | event | meaning |
//! | --- | --- |
//! | `ran a` | the closure of the call `a` has started |
//! | `committed a` | the transaction of the commit `a` has committed |
//! | `a got Changed` | the call has returned this `StepError`, or a nested run this `Rejection` |
//! | `timed out` | a `timeout` has cancelled its body |
//! | `retry { }` | the report of that attempt |
//! | `201` | the client's status, which ends the report |
//! | `stored`, `not stored`, `not recovered` | in its place after a recovery; the last if the function has not run |

mod interpreter;
mod syntax;
mod tests;

use std::{collections::HashMap, mem, sync::Mutex};

use futures_util::future::BoxFuture;
use support::{deadline::Deadline, hooks::Hooked};
use tower_idempotency::store::{ReceiptStatement, Record, RecordId};

use self::{
    interpreter::{Instance, Output},
    syntax::{Block, Entry, Name, parse},
};
use super::{database::Database, *};

/// A script, and the report that it must have.
pub(crate) type Row<'a> = (&'a str, &'a str);

pub(crate) const PLAIN: Mode = Mode::of(SetUp::Plain);
pub(crate) const RECOMMENDED: Mode = Mode::of(SetUp::Recommended);
pub(crate) const RESUMABLE: Mode = Mode::of(SetUp::Resumable);

/// The configuration of an instance.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mode {
    set_up: SetUp,
    has_recover: bool,
    has_recover_from: bool,
    reruns: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum SetUp {
    Plain,
    Recommended,
    Resumable,
}

/// What the attempts of the key `k` share. A test can change the public fields between attempts.
#[derive(Clone)]
pub(crate) struct Scenario {
    pub(crate) mode: Mode,
    pub(crate) scope: &'static str,
    /// Runs the nested keys in the scope `nested`, by default in plain mode and on a store of its own.
    pub(crate) once: Once,
    pub(crate) database: Arc<Hooked<Database>>,
    sent: Arc<Mutex<HashMap<Name, ReceiptStatement>>>,
    unpolled: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
    events: Arc<Mutex<Vec<String>>>,
}

/// Checks the attempts of a new key. With the result, a test can act as an operator, and check further attempts.
pub(crate) async fn check(mode: Mode, attempts: &[Row<'_>]) -> Scenario {
    let scenario = Scenario::new(mode);
    scenario.check(attempts).await;
    scenario
}

/// Also checks the warnings that name the key and a step to reconcile, such as `step_left_out charge`.
pub(crate) async fn check_warnings(mode: Mode, attempts: &[Row<'_>], expected: &[&str]) {
    let (log, _guard) = Log::start();
    check(mode, attempts).await;
    let mut warnings = Vec::new();
    for code in ["step_overtaken", "step_left_out", "stored_over_unresolved_step"] {
        for line in log.events(code, &["WARN"]) {
            assert!(line.contains(&id("k").key_hash()), "{line}");
            let step = line.split_once(" step=\"").unwrap().1.split('"').next().unwrap();
            warnings.push(format!("{code} {step}"));
        }
    }
    assert_eq!(warnings, expected, "{attempts:?} in {mode:?}");
}

fn is_time_paused() -> bool {
    let start = Instant::now();
    std::thread::sleep(Duration::from_micros(1));
    start.elapsed().is_zero()
}

impl Mode {
    const fn of(set_up: SetUp) -> Self {
        Self { set_up, has_recover: false, has_recover_from: false, reruns: !matches!(set_up, SetUp::Resumable) }
    }

    pub(crate) const fn without_rerun(self) -> Self {
        Self { reruns: false, ..self }
    }

    pub(crate) const fn with_recover(self) -> Self {
        Self { has_recover: true, ..self.without_rerun() }
    }

    /// The function is for the decision `order`.
    pub(crate) const fn with_recover_from(self) -> Self {
        Self { has_recover_from: true, ..self.without_rerun() }
    }
}

impl Scenario {
    pub(crate) fn new(mode: Mode) -> Self {
        Self {
            mode,
            scope: "tenant",
            once: Once::new(MemoryStore::new()),
            database: Arc::default(),
            sent: Arc::default(),
            unpolled: Arc::default(),
            events: Arc::default(),
        }
    }

    pub(crate) fn with_once(self, once: Once) -> Self {
        Self { once, ..self }
    }

    pub(crate) async fn check(&self, attempts: &[Row<'_>]) {
        assert!(is_time_paused(), "a script needs `#[tokio::test(start_paused = true)]`");
        for (number, (script, expected)) in (1..).zip(attempts) {
            let subject = format!("attempt {number} of {attempts:?} in {:?}", self.mode);
            let _deadline = Deadline::after(MINUTE, subject.clone());
            let (entry, block) = parse(script);
            assert!(entry != Entry::Recover || self.mode.has_recover, "the mode needs `.with_recover()`");
            assert!(entry != Entry::RecoverFrom || self.mode.has_recover_from, "the mode needs `.with_recover_from()`");
            let report = self.attempt(entry, block).await;
            assert!(report == *expected, "{subject}\nexpected: {expected}\n     got: {report}");
        }
    }

    /// Returns the events since the last report, which only spawned work can cause.
    pub(crate) fn take_events(&self) -> String {
        mem::take(&mut *self.events.lock().unwrap()).join(", ")
    }

    /// Returns a layer for an operator's commands on `id("k")`. The result of each step is `()`.
    pub(crate) fn operator(&self) -> IdempotencyLayer<Arc<dyn Store>> {
        IdempotencyLayer::new(self.database.clone() as Arc<dyn Store>)
    }

    pub(crate) async fn record(&self) -> Record {
        self.database.lookup(&self.id()).await.unwrap().unwrap()
    }

    /// Replaces a header of the abandoned record's step list, as an earlier release may.
    pub(crate) async fn rewrite(&self, header: &'static str, value: &'static str) {
        let record = self.record().await;
        let mut steps = record.steps.unwrap().to_response().unwrap();
        steps.headers_mut().insert(header, HeaderValue::from_static(value)).unwrap();
        let ended = Lease { term: Duration::ZERO, unsettled: HOUR };
        let written = self.database.renew(&self.id(), record.token, ended, Some(&StoredResponse::of(&steps))).await;
        assert_eq!(written.unwrap(), Fenced::Applied);
    }

    fn id(&self) -> RecordId {
        RecordId::new(self.scope.into(), id("k").key().clone())
    }

    fn note(&self, event: impl Into<String>) {
        self.events.lock().unwrap().push(event.into());
    }

    async fn state(&self) -> Option<State> {
        self.database.lookup(&self.id()).await.unwrap().map(|record| record.state)
    }

    /// Returns the report.
    fn attempt(&self, entry: Entry, block: Block) -> BoxFuture<'static, String> {
        let scenario = self.clone();
        Box::pin(async move {
            let starts = Runs::default();
            let app = scenario.app(entry, block, starts.clone());
            if entry == Entry::Handler {
                scenario.note(request(&app, "/", Some("k")).await.to_string());
            } else {
                // This is long enough for one recovery, and too short for a second.
                sleep(8 * MINUTE).await;
                scenario.note(match scenario.state().await {
                    _ if starts.total() == 0 => "not recovered",
                    Some(State::Completed(_)) => "stored",
                    _ => "not stored",
                });
            }
            if let Some(State::InFlight { .. }) = scenario.state().await {
                end_lease_of(&*scenario.database, &scenario.id()).await;
            }
            scenario.take_events()
        })
    }

    fn app(&self, entry: Entry, block: Block, starts: Runs) -> Router {
        let instance = Instance::of(self.clone());
        let scope = self.scope;
        let plain = IdempotencyLayer::new(instance.store()).scope(move |_| Some(scope.into()));
        let scenario = self.clone();
        let work = move |called: Entry, attempt| {
            starts.count();
            if called != entry {
                scenario.note(format!("unexpected call of {called:?}"));
            }
            instance.respond(attempt, block)
        };

        let handler = work.clone();
        let route = post_boxed(move |attempt| handler(Entry::Handler, attempt));
        let mut layer = match self.mode.set_up {
            SetUp::Plain => plain
                .outcome(|head| if head.status.is_server_error() { Outcome::Interrupted } else { Outcome::of(head) }),
            SetUp::Recommended => plain.recommended(),
            SetUp::Resumable => plain.resumable(),
        };
        if self.mode.reruns {
            layer = layer.on_abandoned(OnAbandoned::Rerun).lease(30 * SECOND);
        }
        if self.mode.has_recover {
            let work = work.clone();
            layer = layer.recover("orders", async move |attempt| match work(Entry::Recover, attempt).await.status() {
                StatusCode::INTERNAL_SERVER_ERROR => Err("failed".into()),
                status => Ok(Response::builder().status(status).body("".into())?),
            });
        }
        if self.mode.has_recover_from {
            layer = layer.recover_from("order", move |attempt, _: Output| work(Entry::RecoverFrom, attempt));
        }
        Router::new().route("/", route).route_layer(layer)
    }
}
