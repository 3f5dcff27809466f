//! Runs scripts as the attempts of one key, each on a new instance, and reports what they have done.
//!
//! A report has these words: `a` if the closure of the call `a` has run, `+a` if that transaction has committed,
//! `a:changed` or the like if the layer has made the call fail, and at the end the status that the client has got.

pub(super) use support::{calls::id, log::Log, prelude::*};

pub(super) use self::{Action::*, SetUp::*};

use std::{collections::HashMap, sync::Mutex};

use futures_util::future::{BoxFuture, join};
use support::{deadline::Deadline, hooks::Hooked};
use tower_idempotency::{
    Once, Receipt, StepError,
    store::{ReceiptStatement, Record},
};

use crate::engine::harness::database::{Database, LONGEST_LIST};
use crate::helpers::post_boxed;

/// A handler or a closure. It stops at its first error.
pub(super) type Script = &'static [Action];

type Name = &'static str;

pub(super) const OK: Script = &[];
pub(super) const FAILS: Script = &[Fail(500)];
pub(super) const SLOW: Script = &[Sleep(2000)];
/// The closure of a commit that reports an error, although its transaction may still arrive.
pub(super) const IN_DOUBT: Script = &[Statement, Fail(500)];
pub(super) const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub(super) enum Action {
    Step(Name, Script),
    Item(Name, Script),
    /// If the name is "large", the result is too large for the store.
    Decide(Name, Script),
    /// Commits if its script succeeds.
    Commit(Name, Script),
    CommitItem(Name, Script),
    Skip(Name),
    Retract(Name),
    /// Runs a nested, resumable `Once`.
    Nested(Script),
    /// Creates a nested run, which is still waiting for its first poll when the attempt ends.
    Queue,
    /// Creates the statement of the enclosing commit.
    Statement,
    /// The database gets the latest statement of this commit.
    Arrive(Name),
    Fail(u16),
    /// Ignores the script's error.
    Try(Script),
    /// Drops the script after a second.
    Cancel(Script),
    Join(Script, Script),
    /// Waits for so many milliseconds.
    Sleep(u64),
    FailNext(Operation, Fault),
    FailWrites,
    Heal,
    /// No further call of this instance reaches the store. Its client gets 500.
    Crash,
    /// The lease ends, and another instance runs this script. Its report is in brackets.
    Retry(Script),
    /// The store forgets the record.
    LoseRecord,
    /// Replaces a header of the abandoned record's step list, as an earlier release may.
    Rewrite(Name, &'static str),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum SetUp {
    Plain,
    Recommended,
    /// Plain, with `recover`.
    Recovering,
    Resumable,
    /// A resumable layer within a plain one.
    Stacked,
    /// Resumable, with `recover_from` for the decision "order".
    Completing,
    /// Resumable, with `recover`.
    Compensating,
}

#[derive(Clone, Default)]
pub(super) struct Shop {
    pub(super) database: Arc<Hooked<Database>>,
    statements: Arc<Mutex<HashMap<Name, ReceiptStatement>>>,
    queue: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
    words: Arc<Mutex<Vec<String>>>,
}

#[derive(Clone)]
struct Instance {
    shop: Shop,
    set_up: SetUp,
    store: Arc<Faulty<Arc<Hooked<Database>>>>,
}

/// What a script runs in.
#[derive(Clone)]
struct Context {
    instance: Instance,
    attempt: Attempt,
    commit: Option<(Name, Receipt<()>)>,
}

/// Runs the attempts of a new key, and compares their reports.
pub(super) async fn check(set_up: SetUp, attempts: &[(Script, &str)]) -> Shop {
    let shop = Shop::default();
    for (script, report) in attempts {
        assert_eq!(shop.attempt(set_up, script).await, *report, "{set_up:?}, {script:?} in {attempts:?}");
    }
    shop
}

impl Shop {
    pub(super) async fn attempt(&self, set_up: SetUp, script: Script) -> String {
        let _deadline = Deadline::after(60 * SECOND, format!("{set_up:?}, {script:?}"));
        let instance = self.instance(set_up);
        let request = Request::post("/").header("idempotency-key", "k").body(axum::body::Body::empty()).unwrap();
        let status = instance.app(script).oneshot(request).await.unwrap().status();
        instance.shop.note(status.as_str());
        let record = self.database.lookup(&id("k")).await.unwrap();
        if record.is_some_and(|record| matches!(record.state, State::InFlight { .. })) {
            end_lease_of(&*self.database, &id("k")).await;
        }
        instance.shop.report()
    }

    /// Runs the script as the recovery function, once.
    pub(super) async fn recover(&self, set_up: SetUp, script: Script) -> String {
        let instance = self.instance(set_up);
        let _app = instance.app(script);
        sleep(8 * 60 * SECOND).await;
        instance.shop.report()
    }

    pub(super) fn operator(&self) -> IdempotencyLayer<Arc<dyn Store>> {
        IdempotencyLayer::new(self.database.clone() as Arc<dyn Store>)
    }

    pub(super) async fn record(&self) -> Record {
        self.database.lookup(&id("k")).await.unwrap().unwrap()
    }

    pub(super) async fn rewrite(&self, header: Name, value: &'static str) {
        let record = self.record().await;
        let mut steps = record.steps.unwrap().to_response().unwrap();
        steps.headers_mut().insert(header, HeaderValue::from_static(value)).unwrap();
        let ended = Lease { term: Duration::ZERO, unsettled: 3600 * SECOND };
        let written = self.database.renew(&id("k"), record.token, ended, Some(&StoredResponse::of(&steps))).await;
        assert_eq!(written.unwrap(), Fenced::Applied);
    }

    fn instance(&self, set_up: SetUp) -> Instance {
        let shop = Self { words: Arc::default(), ..self.clone() };
        Instance { shop, set_up, store: Arc::new(Faulty::new(self.database.clone())) }
    }

    fn note(&self, word: &str) {
        self.words.lock().unwrap().push(word.to_owned());
    }

    fn report(&self) -> String {
        self.words.lock().unwrap().join(" ")
    }
}

impl Instance {
    fn app(&self, script: Script) -> Router {
        let instance = self.clone();
        let work = move |attempt| {
            let context = Context { instance: instance.clone(), attempt, commit: None };
            async move { StatusCode::from_u16(context.run(script).await.err().unwrap_or(201)).unwrap() }
        };
        let route = post_boxed(work.clone());
        let plain = IdempotencyLayer::new(self.store.clone() as Arc<dyn Store>).scope(|_| Some("tenant".into()));
        let route = if self.set_up == Stacked { route.route_layer(plain.clone().resumable()) } else { route };
        let base = match self.set_up {
            // Like the other modes, it stores no 5xx.
            Plain | Recovering | Stacked => plain
                .outcome(|head| if head.status.is_server_error() { Outcome::Interrupted } else { Outcome::of(head) }),
            Recommended => plain.recommended(),
            Resumable | Completing | Compensating => plain.resumable(),
        };
        let layer = match self.set_up {
            Plain | Recommended | Resumable | Stacked => base,
            Completing => base.recover_from("order", move |attempt, _: String| work(attempt)),
            Recovering | Compensating => base.recover("orders", move |attempt| {
                work(attempt).map(|status| if status == 201 { Ok(Response::default()) } else { Err("failed".into()) })
            }),
        };
        Router::new().route("/", route).route_layer(layer)
    }
}

impl Context {
    fn run(&self, script: Script) -> BoxFuture<'_, Result<(), u16>> {
        Box::pin(async move {
            for action in script {
                self.act(*action).await?;
            }
            Ok(())
        })
    }

    async fn act(&self, action: Action) -> Result<(), u16> {
        let Self { instance: Instance { shop, set_up, store }, attempt, commit } = self;
        let nested = || Once::new(MemoryStore::new()).resumable().key("nested", "k");
        match action {
            Step(name, script) => self.end(name, attempt.step(name, |_| self.work(name, script)).await)?,
            Item(name, script) => self.end(name, attempt.item(name, |_| self.work(name, script)).await)?,
            Decide(name, script) => {
                let result = "x".repeat(if name == "large" { LONGEST_LIST } else { 1 });
                let decide = || self.work(name, script).map(|done| done.map(|()| result));
                self.end(name, attempt.decide(name, decide).await.map(drop))?;
            }
            Commit(name, script) | CommitItem(name, script) => {
                let transaction = |receipt| {
                    let context = Self { commit: Some((name, receipt)), ..self.clone() };
                    async move {
                        context.work(name, script).await?;
                        context.run(&[Statement]).await?;
                        context.execute(name).await
                    }
                };
                let result = match action {
                    Commit(..) => attempt.commit_once(name, transaction).await,
                    _ => attempt.commit_item(name, transaction).await,
                };
                self.end(name, result)?;
            }
            Skip(name) => attempt.skip_step(name),
            Retract(name) => attempt.retract_step(name),
            Nested(script) => {
                let context = self.clone();
                nested().run(async move |_| context.work("nested", script).await).await.map_err(|_| 500_u16)?;
            }
            Queue => shop.queue.lock().unwrap().push(nested().run(async |_| Ok::<_, ()>(())).map(drop).boxed()),
            Statement => {
                let (name, receipt) = commit.as_ref().unwrap();
                shop.statements.lock().unwrap().insert(name, receipt.statement(&()));
            }
            Arrive(name) => _ = self.execute(name).await,
            Fail(status) => return Err(status),
            Try(script) => _ = self.run(script).await,
            Cancel(script) => assert!(timeout(SECOND, self.run(script)).await.is_err()),
            Join(first, second) => {
                let (first, second) = join(self.run(first), self.run(second)).await;
                first.and(second)?;
            }
            Sleep(millis) => sleep(Duration::from_millis(millis)).await,
            FailNext(operation, fault) => store.fail_next(operation, fault),
            FailWrites => store.fail_all(Operation::Renew, Fault::BeforeEffect),
            Heal => store.heal(),
            Crash => {
                for operation in [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release] {
                    store.fail_all(operation, Fault::BeforeEffect);
                }
                return Err(500);
            }
            Retry(script) => {
                end_lease_of(&*shop.database, &id("k")).await;
                shop.note(&format!("[{}]", shop.attempt(*set_up, script).await));
            }
            LoseRecord => {
                let token = shop.record().await.token;
                assert_eq!(shop.database.release(&id("k"), token).await.unwrap(), Fenced::Applied);
            }
            Rewrite(header, value) => shop.rewrite(header, value).await,
        }
        Ok(())
    }

    async fn work(&self, name: Name, script: Script) -> Result<(), u16> {
        self.instance.shop.note(name);
        self.run(script).await
    }

    async fn execute(&self, name: Name) -> Result<(), u16> {
        let shop = &self.instance.shop;
        let statement = shop.statements.lock().unwrap().remove(name).unwrap();
        shop.database.execute(&id("k"), &statement).await.then(|| shop.note(&format!("+{name}"))).ok_or(500)
    }

    fn end(&self, name: Name, result: Result<(), StepError<u16>>) -> Result<(), u16> {
        let kind = match result {
            Ok(()) => return Ok(()),
            Err(StepError::Failed(status)) => return Err(status),
            Err(StepError::Changed(_)) => "changed",
            Err(StepError::Store(_)) => "store",
            Err(StepError::Lost) => "lost",
            Err(other) => panic!("{other}"),
        };
        self.instance.shop.note(&format!("{name}:{kind}"));
        Err(500)
    }
}
