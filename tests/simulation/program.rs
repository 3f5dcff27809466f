//! Generated handlers. The program is the same in each attempt, and its luck is not.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::{BoxFuture, join, try_join};
use tokio::time::timeout;
use tower_idempotency::{Attempt, StepError};

use super::network::{Link, Transaction, pause};

/// What a catch-all error type makes of a failure of the engine.
pub(super) const OUR_FAILURE: &str = "internal error";

#[derive(Debug)]
pub(super) enum Node {
    /// A step that calls a gateway.
    Step(String),
    /// A call of a gateway outside of any step.
    Effect,
    Sleep,
    /// A transaction of the application with a receipt, which may be tried twice.
    Commit(String),
    /// A write in the transaction of the run.
    Write(String),
    /// A step around other nodes, which may write.
    Around(String, Box<Node>),
    /// A loop over the items that are still open, in any order.
    Items(String),
    /// A step that is left out if it is known to be done.
    Skippable(String),
    /// A step whose result chooses the path.
    Branch(String, Box<[Node; 2]>),
    Sequence(Vec<Node>),
    Join(Box<[Node; 2]>),
    TryJoin(Box<[Node; 2]>),
    /// A step that is tried twice, each time with a time limit.
    Timeout(String),
}

impl Node {
    pub(super) fn generate(rng: &mut Rng, name: String, has_transaction: bool) -> Self {
        let kind = match name.len() {
            0 => 13,
            1 | 2 => rng.u8(..14),
            _ => rng.u8(..9),
        };
        let length = rng.u8(1..5);
        let has_receipt = rng.bool();
        let mut child = |index: u8| Self::generate(rng, format!("{name}{index}"), has_transaction);
        match kind {
            0 => Self::Effect,
            1 => Self::Sleep,
            2 | 3 if has_transaction => Self::Write(name),
            2..=5 if has_receipt => Self::Commit(name),
            2..=5 => Self::Step(name),
            6 => Self::Items(name),
            7 => Self::Skippable(name),
            8 => Self::Timeout(name),
            9 => Self::Around(name.clone(), Box::new(child(0))),
            10 => Self::Branch(name.clone(), Box::new([0, 1].map(child))),
            11 => Self::Join(Box::new([0, 1].map(child))),
            12 => Self::TryJoin(Box::new([0, 1].map(child))),
            _ => Self::Sequence((0..length).map(child).collect()),
        }
    }
}

/// How a run ends without a success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// It did nothing outside of its steps, and says so.
    NothingDone,
    Interrupted,
    /// A final error of the application.
    Declined,
    /// An error of the service in place of a response.
    Error,
    Panic,
    /// A step has reported a failure of the engine.
    Ours,
    /// A final error, which says that the transaction with this number has not committed.
    Uncommitted(u32),
}

impl Failure {
    pub(super) fn uncommitted(name: &str) -> Self {
        Self::Uncommitted(format!("1{name}").parse().unwrap())
    }
}

/// The rows that a part of the program believes it has written.
type Rows = Result<Vec<String>, Failure>;

struct Run {
    number: usize,
    link: Link,
    attempt: Attempt,
    transaction: Option<Transaction>,
    has_bare_effect: AtomicBool,
    /// The steps that have called a gateway and not finished.
    open: Mutex<Vec<String>>,
}

/// Runs a program. A success names the run and its rows.
pub(super) async fn run(program: &Node, link: Link, attempt: Attempt) -> Result<String, Failure> {
    let ledger = link.ledger.clone();
    let number = ledger.lock().run_begins(link.instance, attempt.number());
    let transaction = attempt.transaction().ok();
    let run = Run { number, link, attempt, transaction, has_bare_effect: false.into(), open: Mutex::default() };
    let mut result = run.node(program).await.and_then(|rows| match ledger.roll(16) {
        ..6 => Ok([vec![format!("run {number}")], rows].concat().join(",")),
        6..9 => Err(Failure::NothingDone),
        9..13 => Err(Failure::Interrupted),
        13 => Err(Failure::Declined),
        14 => Err(Failure::Error),
        _ => Err(Failure::Panic),
    });
    if result == Err(Failure::NothingDone) && run.has_bare_effect.load(SeqCst) {
        result = Err(Failure::Interrupted);
    }
    run.link.hazard().await;
    ledger.lock().may_be_unknown |= result != Err(Failure::NothingDone);
    ledger.note(format!("run {number} ends with {result:?}, dropped steps: {:?}", run.open.lock().unwrap()));
    if result == Err(Failure::Panic) {
        // Unlike `panic!`, this prints nothing.
        std::panic::resume_unwind(Box::new(()));
    }
    result
}

impl Run {
    fn node<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Rows> {
        let ledger = &self.link.ledger;
        Box::pin(async move {
            self.link.hazard().await;
            let mut rows = Vec::new();
            match node {
                Node::Skippable(name) if ledger.lock().finished.contains(name) => self.attempt.skip_step(name),
                Node::Step(name) | Node::Skippable(name) => drop(self.step(name).await?),
                Node::Commit(name) => {
                    let limit = Duration::from_millis(300);
                    if ledger.roll(3) < 2 || !matches!(timeout(limit, self.commit(name)).await, Ok(Ok(()))) {
                        self.commit(name).await?;
                    }
                }
                Node::Effect => {
                    self.has_bare_effect.store(true, SeqCst);
                    ledger.lock().has_effect = true;
                }
                Node::Sleep => pause(ledger.roll(3000)).await,
                Node::Write(row) => {
                    self.transaction.as_ref().unwrap().write(row);
                    rows.push(row.clone());
                }
                Node::Around(name, inner) => {
                    let step = self.attempt.step(name, |_| {
                        ledger.lock().step_begins(self.number, name);
                        ledger.lock().may_be_unknown = true;
                        self.node(inner)
                    });
                    rows = match step.await {
                        Ok(rows) if !rows.is_empty() => rows,
                        result => self.finished(name, result)?,
                    };
                }
                Node::Items(name) => {
                    let mut items = ["a", "b", "c"].map(|item| format!("{name}{item}"));
                    ledger.lock().rng.shuffle(&mut items);
                    for item in &items {
                        if !ledger.lock().finished.contains(item) {
                            self.finished(item, self.attempt.item(item, |_| self.gateway(item)).await)?;
                        }
                    }
                }
                Node::Branch(name, paths) => rows = self.node(&paths[self.step(name).await?]).await?,
                Node::Sequence(nodes) => {
                    for node in nodes {
                        rows.extend(self.node(node).await?);
                    }
                }
                Node::Join(both) => {
                    let (left, right) = join(self.node(&both[0]), self.node(&both[1])).await;
                    rows = [left?, right?].concat();
                }
                Node::TryJoin(both) => {
                    let (left, right) = try_join(self.node(&both[0]), self.node(&both[1])).await?;
                    rows = [left, right].concat();
                }
                Node::Timeout(name) => {
                    let limited = || timeout(Duration::from_millis(150), self.step(name));
                    if !matches!(limited().await, Ok(Ok(_))) {
                        limited().await.unwrap_or(Err(Failure::NothingDone))?;
                    }
                }
            }
            Ok(rows)
        })
    }

    async fn step(&self, name: &str) -> Result<usize, Failure> {
        self.finished(name, self.attempt.step(name, |_| self.gateway(name)).await)
    }

    async fn commit(&self, name: &str) -> Result<(), Failure> {
        let ledger = &self.link.ledger;
        let result = self.attempt.commit_once(name, |receipt| async move {
            ledger.lock().may_be_unknown = true;
            pause(ledger.roll(if ledger.roll(6) == 5 { 3000 } else { 200 })).await;
            let failure = if ledger.roll(2) == 0 { Failure::NothingDone } else { Failure::uncommitted(name) };
            match ledger.roll(12) {
                ..10 => self.link.commit(name, receipt.statement(&())).await.map_err(|_| failure),
                10 => Err(failure),
                // It forgets to commit.
                _ => Ok(()),
            }
        });
        self.finished(name, result.await)?;
        let is_committed = ledger.lock().committed.contains(name);
        ledger.lock().require(is_committed, "a reported success has all its writes");
        Ok(())
    }

    /// Returns 0 or 1, which may differ from call to call.
    async fn gateway(&self, name: &str) -> Result<usize, Failure> {
        let ledger = &self.link.ledger;
        self.link.hazard().await;
        ledger.lock().step_begins(self.number, name);
        if ledger.roll(8) == 7 {
            return Err(Failure::NothingDone);
        }
        ledger.lock().has_effect = true;
        self.open.lock().unwrap().push(name.to_owned());
        pause(ledger.roll(if ledger.roll(6) == 5 { 3000 } else { 200 })).await;
        self.open.lock().unwrap().retain(|other| other != name);
        Ok(ledger.roll(2) as usize)
    }

    fn finished<T>(&self, name: &str, result: Result<T, StepError<Failure>>) -> Result<T, Failure> {
        self.link.ledger.note(format!("run {}, step {name}: {:?}", self.number, result.as_ref().map(drop)));
        self.link.ledger.lock().may_be_unknown |= !matches!(result, Ok(_) | Err(StepError::Failed(_)));
        if result.is_ok() {
            self.link.ledger.lock().finished.insert(name.to_owned());
        }
        result.map_err(|error| if let StepError::Failed(failure) = error { failure } else { Failure::Ours })
    }
}
