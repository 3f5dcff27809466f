//! A shop whose handler follows a script, so that a table can list what each attempt does.
//!
//! A script is a list of statements that semicolons separate. It stops at its first error, and otherwise responds with
//! 201. A call fails with the error of its body, and with 500 if the layer rejects it.
//!
//! | statement | meaning |
//! | --- | --- |
//! | `step a`, `item a`, `commit a`, `decide a` | that call, whose closure runs an optional body: `step a { fail }` |
//! | `commit_item a` | a commit that is an item |
//! | `once a` | a nested run with the key `a`, and an optional body |
//! | `skip a`, `retract a`, `read a`, `list` | `skip_step`, `retract_step`, `step_result` and `steps` |
//! | `fail` | stops with 502 and `Outcome::Interrupted` |
//! | `respond 404`, `respond 404 Done` | stops with that status, and optionally that `Outcome` |
//! | `try { }`, `do { }` | runs the body, and ignores its error or passes it on |
//! | `join { }` | runs the statements of the body concurrently, and waits for all of them |
//! | `spawn { }` | runs the body in a task, and does not wait for it |
//! | `sleep 2`, `timeout 2 { }` | waits for so many seconds, or cancels the body after them |
//! | `outage`, `stall` | the store fails from now on, or its next renewal hangs |
//!
//! The result of a step with the name `unstorable` cannot be saved. A commit records a 409 of its body as a business
//! error, and the script continues.

use std::sync::Mutex;

use async_trait::async_trait;
use axum::response::Response;
use futures_util::future::{BoxFuture, FutureExt, join_all};
use tokio::time::timeout;
use tower_idempotency::{
    Receipt, StoredResponse,
    store::{Claim, Claimed, Fenced, Inspect, Lease, ReceiptStatement, Record, RecordId, StoreError, Token},
    testing::{Fault, Faulty, Operation},
};

use super::handlers::*;

pub(crate) type Layer = IdempotencyLayer<Arc<Database>>;
pub(crate) type Mode = fn(Layer) -> Layer;

pub(crate) const PLAIN: Mode = |layer| layer;
pub(crate) const RECOMMENDED: Mode = Layer::recommended;
pub(crate) const RESUMABLE: Mode = Layer::resumable;

const REJECTED: Stop = Stop(500, Some(Outcome::Interrupted));

#[derive(Clone)]
pub(crate) struct Shop {
    pub(crate) layer: Layer,
    pub(crate) state: State,
}

/// What a script acts on.
#[derive(Clone)]
pub(crate) struct State {
    pub(crate) store: Arc<Database>,
    /// Runs the nested keys, on a separate store.
    pub(crate) once: Once,
    calls: Arc<Mutex<Vec<String>>>,
}

/// The response with which a script ends early.
#[derive(Debug)]
struct Stop(u16, Option<Outcome>);

/// A memory store with the receipts of one key.
#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) records: Faulty<MemoryStore>,
    /// How long the reply to a claim, a completion or a lookup takes.
    latency: Duration,
    /// Each receipt that has a statement, and whether it has committed.
    receipts: Mutex<Vec<(StoredResponse, bool)>>,
}

impl Shop {
    pub(crate) fn new(mode: Mode) -> Self {
        let store = Database::new(Duration::ZERO);
        let layer = mode(IdempotencyLayer::new(store.clone()).scope(|_| Some("tenant".into())));
        Self { layer, state: State { store, once: Once::new(MemoryStore::new()), calls: Arc::default() } }
    }

    /// Returns another process on the same stores.
    pub(crate) fn other_instance(&self, mode: Mode) -> Self {
        let layer = IdempotencyLayer::new(self.state.store.clone()).scope(|_| Some("tenant".into()));
        Self { layer: mode(layer), state: self.state.clone() }
    }

    /// Adds a `recover` function.
    pub(crate) fn recover(mut self, script: &'static str) -> Self {
        let state = self.state.clone();
        self.layer = self.layer.recover("orders", async move |attempt| {
            Ok(http::Response::builder().status(state.respond(attempt, script).await.status()).body("".into())?)
        });
        self
    }

    /// Adds a `recover_from` function for the decision `order`.
    pub(crate) fn recover_from(mut self, script: &'static str) -> Self {
        let state = self.state.clone();
        self.layer = self.layer.recover_from("order", move |attempt, (): ()| state.respond(attempt, script));
        self
    }

    /// Sends the key `k`, and returns the status. Any outage ends with the request.
    pub(crate) async fn send(&self, script: &'static str) -> u16 {
        let state = self.state.clone();
        let [status] = send(&self.layer, move |attempt| state.respond(attempt, script)).await;
        self.state.store.records.heal();
        status
    }

    /// Waits for the first recovery, and returns whether it has stored its response.
    pub(crate) async fn is_recovered(&self) -> bool {
        sleep(8 * MINUTE).await;
        fate(&self.layer).await == "stored"
    }

    /// Returns the steps, items and nested runs that have started, and the commits that have committed, since the last
    /// time.
    pub(crate) fn take_calls(&self) -> String {
        std::mem::take(&mut *self.state.calls.lock().unwrap()).join(" ")
    }
}

/// Sends the requests of each case to a new shop, and checks the last one's status and calls.
pub(crate) async fn check(mode: Mode, cases: &[(&[&'static str], u16, &str)]) {
    let mut wrong = Vec::new();
    for &(scripts, status, calls) in cases {
        let shop = Shop::new(mode);
        let mut last = (0, String::new());
        for script in scripts {
            last = (shop.send(script).await, shop.take_calls());
        }
        wrong.extend((last != (status, calls.to_owned())).then(|| format!("{scripts:?} ends with {last:?}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Returns the warnings that name the key `k` and a step to reconcile, each as its code and that step.
pub(crate) fn warnings(log: &Log) -> String {
    let mut found = Vec::new();
    for code in ["step_overtaken", "step_left_out", "stored_over_unresolved_step"] {
        for line in log.events(code, &["WARN", &id("k").key_hash()]) {
            let step = line.split_once(" step=\"").unwrap().1.split('"').next().unwrap();
            found.push(format!("{code} {step}"));
        }
    }
    found.join(", ")
}

impl State {
    pub(crate) fn respond(self, attempt: Attempt, script: &'static str) -> BoxFuture<'static, Response> {
        Box::pin(async move {
            match self.run(&attempt, script).await {
                Ok(()) => status(201).into_response(),
                Err(Stop(code, outcome)) => (status(code), outcome, ()).into_response(),
            }
        })
    }

    fn run<'a>(&'a self, attempt: &'a Attempt, script: &'static str) -> BoxFuture<'a, Result<(), Stop>> {
        Box::pin(async move {
            for statement in statements(script) {
                self.execute(attempt, statement).await?;
            }
            Ok(())
        })
    }

    async fn execute(&self, attempt: &Attempt, statement: &'static str) -> Result<(), Stop> {
        let (head, body) = statement.strip_suffix('}').and_then(|rest| rest.split_once('{')).unwrap_or((statement, ""));
        let (verb, name) = head.trim().split_once(' ').unwrap_or((head.trim(), ""));
        let seconds = || Duration::from_secs_f64(name.parse().unwrap());
        let call = |_| {
            self.note(name);
            self.run(attempt, body).map(|ended| ended.map(|()| if name == "unstorable" { f64::NAN } else { 0.0 }))
        };
        let commit = async |receipt: Receipt<Result<(), ()>>| {
            match self.run(attempt, body).await {
                Err(Stop(409, _)) => return Ok(Err(())),
                ended => ended?,
            }
            let index: usize = receipt.statement(&Ok(())).parameter.parse().map_err(|_| REJECTED)?;
            self.store.receipts.lock().unwrap()[index].1 = true;
            self.note(name);
            Ok(Ok(()))
        };
        match verb {
            "step" => _ = attempt.step(name, call).await?,
            "item" => _ = attempt.item(name, call).await?,
            "commit" => _ = attempt.commit_once(name, commit).await?,
            "commit_item" => _ = attempt.commit_item(name, commit).await?,
            "decide" => attempt.decide(name, || self.run(attempt, body)).await?,
            "once" => self.nest(name, body).await?,
            "skip" => attempt.skip_step(name),
            "retract" => attempt.retract_step(name),
            "read" => _ = attempt.step_result::<f64>(name).await.unwrap(),
            "list" => _ = attempt.steps().await.unwrap(),
            "fail" => return Err(Stop(502, Some(Outcome::Interrupted))),
            "respond" => {
                let (code, outcome) = name.split_once(' ').unwrap_or((name, ""));
                let outcomes = [Outcome::Done, Outcome::NothingDone, Outcome::Interrupted];
                return Err(Stop(code.parse().unwrap(), outcomes.into_iter().find(|it| format!("{it:?}") == outcome)));
            }
            "try" => _ = self.run(attempt, body).await,
            "do" => self.run(attempt, body).await?,
            "join" => {
                let branches = statements(body).map(|branch| self.run(attempt, branch));
                return join_all(branches).await.into_iter().collect();
            }
            "spawn" => _ = tokio::spawn(self.clone().respond(attempt.clone(), body)),
            "sleep" => sleep(seconds()).await,
            "timeout" => _ = timeout(seconds(), self.run(attempt, body)).await,
            "outage" => {
                for operation in [Operation::Renew, Operation::Complete, Operation::Release, Operation::Lookup] {
                    self.store.records.fail_all(operation, Fault::BeforeEffect);
                }
            }
            "stall" => self.store.records.fail_next(Operation::Renew, Fault::HangBefore),
            _ => panic!("unknown statement {statement:?}"),
        }
        Ok(())
    }

    async fn nest(&self, key: &'static str, body: &'static str) -> Result<(), Stop> {
        let own = self.clone();
        let work = async move |attempt| {
            own.note(key);
            own.run(&attempt, body).await
        };
        match self.once.key("nested", key).run(work).await {
            Ok(_) => Ok(()),
            Err(OnceError::Failed(stop)) => Err(stop),
            Err(_) => Err(REJECTED),
        }
    }

    fn note(&self, call: &str) {
        self.calls.lock().unwrap().push(call.to_owned());
    }
}

impl From<StepError<Self>> for Stop {
    fn from(error: StepError<Self>) -> Self {
        if let StepError::Failed(stop) = error { stop } else { REJECTED }
    }
}

/// Splits a script at the semicolons outside of braces.
fn statements(script: &'static str) -> impl Iterator<Item = &'static str> {
    let mut depth = 0;
    let is_end = move |letter| {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        letter == ';' && depth == 0
    };
    script.split(is_end).map(str::trim).filter(|statement| !statement.is_empty())
}

impl Database {
    pub(crate) fn new(latency: Duration) -> Arc<Self> {
        Arc::new(Self { records: Faulty::new(MemoryStore::new()), latency, receipts: Mutex::default() })
    }

    async fn reply<T>(&self, reply: T) -> T {
        if !self.latency.is_zero() {
            sleep(self.latency).await;
        }
        reply
    }
}

#[async_trait]
impl Store for Database {
    async fn claim(&self, id: &RecordId, claim: &Claim) -> Result<Claimed, StoreError> {
        self.reply(self.records.claim(id, claim).await).await
    }

    async fn renew(
        &self,
        id: &RecordId,
        token: Token,
        lease: Lease,
        steps: Option<&StoredResponse>,
    ) -> Result<Fenced, StoreError> {
        self.records.renew(id, token, lease, steps).await
    }

    async fn complete(
        &self,
        id: &RecordId,
        token: Token,
        response: &StoredResponse,
        retention: Duration,
    ) -> Result<Fenced, StoreError> {
        self.reply(self.records.complete(id, token, response, retention).await).await
    }

    async fn release(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.records.release(id, token).await
    }

    async fn lookup(&self, id: &RecordId) -> Result<Option<Record>, StoreError> {
        self.reply(self.records.lookup(id).await).await
    }

    async fn purge(&self, limit: usize) -> Result<usize, StoreError> {
        self.records.purge(limit).await
    }

    async fn forget(&self, id: &RecordId, token: Token) -> Result<Fenced, StoreError> {
        self.records.forget(id, token).await
    }

    async fn keeps_receipts(&self) -> Result<bool, StoreError> {
        Ok(true)
    }

    fn receipt_statement(
        &self,
        _: &RecordId,
        _: Token,
        _: &str,
        receipt: &StoredResponse,
    ) -> Result<ReceiptStatement, StoreError> {
        let mut receipts = self.receipts.lock().unwrap();
        receipts.push((receipt.clone(), false));
        Ok(ReceiptStatement::new(String::new(), (receipts.len() - 1).to_string()))
    }

    async fn receipts(&self, id: &RecordId, token: Token) -> Result<Option<Vec<StoredResponse>>, StoreError> {
        let record = self.records.lookup(id).await?.filter(|record| record.token == token);
        let receipts = self.receipts.lock().unwrap();
        let committed = receipts.iter().filter(|(_, has_committed)| *has_committed);
        Ok(record.map(|_| committed.map(|(receipt, _)| receipt.clone()).collect()))
    }

    fn as_inspect(&self) -> Option<&dyn Inspect> {
        self.records.as_inspect()
    }
}
