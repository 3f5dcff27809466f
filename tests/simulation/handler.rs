//! Runs a generated program as a handler, and records its actions and the results that it saw in the ledger.

mod calls;
mod loops;
mod shop;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, join, try_join};
use tokio::time::timeout;
use tower_idempotency::{Attempt, Once, Ran};

pub(super) use self::{
    loops::{MANY_DECISIONS, loop_events},
    shop::{Saved, Selling},
};
use super::{
    ledger::{Fate, Ledger},
    program::{Enclosure, Line, Mistake, Node, Program, Reaction},
    world::World,
};

/// What every test has to see handlers do.
pub(super) const INGREDIENTS: [&str; 21] = [
    "step",
    "skipped step",
    "item",
    "receipt",
    "receipt in a loop",
    "write",
    "savepoint",
    "write within Step",
    "write within Item",
    "join",
    "nested Once",
    "nested transactional Once",
    "Propagate",
    "Ignore",
    "Retry",
    "retry within a receipt",
    "Compensate",
    "PayAnotherWay",
    "name used twice",
    "write within a receipt",
    "write within a nested Once",
];

/// The same for resumable handlers.
pub(super) const RESUMABLE_INGREDIENTS: [&str; 15] = [
    "step",
    "item",
    "receipt",
    "receipt in a loop",
    "join",
    "Propagate",
    "Retry",
    "retry within a receipt",
    "decision",
    "a commit refuses",
    "nested Once",
    "SkipBefore",
    "SkipAfter",
    "a loop goes on",
    "a call sends nothing",
];

/// How a run ends without a success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Failure {
    /// It did nothing outside of its steps, and says so.
    NothingDone,
    Interrupted,
    /// A final error of the application.
    Declined,
    /// An error with this status and without an outcome, which a check of a shop has found.
    Refused(u16),
    /// A final error that commits the transaction of the run.
    DeclinedAndDone,
    /// An error of the application that it turns into a 500.
    Unexpected,
    /// An error of the service in place of a response.
    Error,
    Panic,
    /// A step has reported a failure of the engine.
    Ours,
}

/// The rows that a part of the program believes to exist.
type Rows = Result<Vec<String>, Failure>;

pub(super) struct Run {
    pub(super) number: usize,
    world: Arc<dyn World>,
    ledger: Ledger,
    attempt: Attempt,
    has_bare_effect: AtomicBool,
}

impl Run {
    pub(super) fn begin(world: Arc<dyn World>, attempt: Attempt, is_nested: bool) -> Self {
        let number = world.ledger().lock().run_begins(attempt.key().as_str(), attempt.number(), is_nested);
        Self::numbered(number, world, attempt)
    }

    pub(super) fn numbered(number: usize, world: Arc<dyn World>, attempt: Attempt) -> Self {
        Self { number, ledger: world.ledger().clone(), world, attempt, has_bare_effect: false.into() }
    }

    /// Runs a program, which may fail after its last node.
    pub(super) async fn handle(&self, program: &Program) -> Result<(), Failure> {
        let result = self.node(&program.root).await.inspect_err(|_| self.ledger.occurs("Propagate"));
        let mut result = result.and_then(|rows| match self.ledger.roll("end", 16) {
            // A shop never says more than it knows.
            7..10 | 13 if program.sale().is_some() => Err(Failure::Unexpected),
            ..7 => Ok(rows),
            7..10 => Err(Failure::NothingDone),
            10..13 => Err(Failure::Interrupted),
            13 => Err(Failure::Declined),
            14 => Err(Failure::Error),
            _ => Err(Failure::Panic),
        });
        if result == Err(Failure::NothingDone) && self.has_bare_effect.load(SeqCst) {
            result = Err(Failure::Interrupted);
        }
        if self.end(&result).await == Err(Failure::Panic) {
            // Unlike `panic!`, this prints nothing.
            std::panic::resume_unwind(Box::new(()));
        }
        result.map(drop)
    }

    pub(super) async fn end(&self, result: &Rows) -> Rows {
        self.world.hazard().await;
        self.ledger.note(format!("run {} ends with {result:?}", self.number));
        let mut ledger = self.ledger.lock();
        ledger.may_be_unknown |= *result != Err(Failure::NothingDone) && !ledger.is_resumable;
        let asks_again = matches!(result, Err(Failure::NothingDone | Failure::Interrupted | Failure::Unexpected));
        ledger.runs[self.number].is_interrupted |= asks_again && ledger.is_resumable;
        ledger.runs[self.number].ending = Some(result.clone());
        ledger.runs[self.number].charges = ledger.shop.charges.len();
        result.clone()
    }

    fn node<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Rows> {
        let ledger = &self.ledger;
        Box::pin(async move {
            self.world.hazard().await;
            let mut rows = Vec::new();
            match node {
                Node::Skippable(name) if ledger.lock().finished.contains_key(name) => {
                    ledger.occurs("skipped step");
                    self.skip(name);
                    ledger.lock().runs[self.number].has_step = true;
                }
                Node::Step(name) | Node::Skippable(name) => drop(self.step(name).await?),
                Node::Effect => {
                    self.has_bare_effect.store(true, SeqCst);
                    ledger.lock().has_effect = true;
                }
                Node::Sleep => tokio::time::sleep(Duration::from_millis(ledger.roll("sleep", 3000))).await,
                Node::Commit(name, tries) => {
                    ledger.occurs("receipt");
                    let call = self.attempt.commit_once(name, |receipt| self.transact(name, *tries, receipt));
                    rows = self.committed(name, false, call).await?;
                }
                Node::Write(line) => rows = self.write(line).await?,
                Node::Batch(lines) => rows = self.batch(lines).await,
                Node::Around(enclosure, name, inner) => {
                    rows = self.around(Some(*enclosure), name, inner.may_write(), self.node(inner)).await?;
                }
                Node::Items(name) => {
                    for item in self.open_items(name) {
                        self.item(&item).await?;
                    }
                }
                Node::AllItems(name) => {
                    for item in self.open_items(name) {
                        self.item(&item).await.unwrap_or_else(|_| ledger.occurs("a loop goes on"));
                    }
                }
                Node::Decision(name) => drop(self.choose(name).await?),
                Node::CommitItems(name) => {
                    for item in &self.open_items(name) {
                        ledger.occurs("receipt in a loop");
                        let call = self.attempt.commit_item(item, |receipt| self.transact(item, 1, receipt));
                        self.committed(item, true, call).await?;
                    }
                    rows = items(name).into();
                }
                Node::Payouts(name, payouts) => rows = self.pay_out(name, *payouts).await?,
                Node::Decisions(name) => rows = self.commit_decisions(name).await?,
                Node::Branch(name, paths) => rows = self.node(&paths[self.step(name).await?]).await?,
                Node::Choice(name, paths) => rows = self.node(&paths[self.choose(name).await?]).await?,
                Node::Sequence(nodes) => {
                    for node in nodes {
                        rows.extend(self.node(node).await?);
                    }
                }
                Node::Join(both) => {
                    ledger.occurs("join");
                    let (left, right) = join(self.node(&both[0]), self.node(&both[1])).await;
                    rows = [left?, right?].concat();
                }
                Node::TryJoin(both) => {
                    let (left, right) = try_join(self.node(&both[0]), self.node(&both[1])).await?;
                    rows = [left, right].concat();
                }
                Node::Timeout(inner) => {
                    let limited = || timeout(Duration::from_millis(200), self.node(inner));
                    rows = match limited().await {
                        Ok(Ok(rows)) => rows,
                        _ => limited().await.unwrap_or(Err(Failure::NothingDone))?,
                    };
                }
                Node::Nested(key, program) => {
                    let program = Arc::clone(program);
                    let has_transaction = program.has_transaction;
                    let work = |run: Arc<Self>| async move { run.node(&program.root).await };
                    rows = self.nested(key, has_transaction, work).await?;
                }
                Node::React(reaction, name, inner) => rows = self.react(*reaction, name, inner).await?,
                Node::Sale(sale) => rows = Selling::new(self, sale).handle().await?,
                Node::Mistake(mistake, name) => {
                    rows = self.mistake(*mistake, name).await?;
                    ledger.lock().has_passed_mistake = true;
                }
            }
            Ok(rows)
        })
    }

    async fn react(&self, reaction: Reaction, name: &str, node: &Node) -> Rows {
        if matches!(reaction, Reaction::SkipBefore) {
            self.skip(name);
        }
        let failure = match self.node(node).await {
            Ok(rows) => return Ok(rows),
            Err(failure) => failure,
        };
        if failure == Failure::Ours && matches!(reaction, Reaction::Compensate | Reaction::PayAnotherWay) {
            return Err(failure);
        }
        self.ledger.occurs(format!("{reaction:?}"));
        if matches!(node, Node::Commit(..)) && !matches!(reaction, Reaction::Retry) {
            self.ledger.lock().given_up.insert(name.to_owned());
        }
        if matches!(node, Node::Step(_))
            && matches!(reaction, Reaction::Ignore | Reaction::Compensate | Reaction::PayAnotherWay)
        {
            // The work goes on in another way, so an operator gives this step the value for "declined".
            self.ledger.lock().calls.replies.entry(name.to_owned()).or_default();
        }
        // The other paths are items, because the next attempt may not take them.
        match reaction {
            Reaction::Ignore | Reaction::SkipBefore => Ok(Vec::new()),
            Reaction::SkipAfter => {
                self.skip(name);
                Ok(Vec::new())
            }
            Reaction::Retry => self.node(node).await,
            Reaction::Compensate => self.item(&format!("refund {name}")).await.and(Err(Failure::Declined)),
            Reaction::PayAnotherWay => self.item(&format!("card {name}")).await.map(|()| Vec::new()),
        }
    }

    async fn mistake(&self, mistake: Mistake, name: &str) -> Rows {
        let line = Line { row: format!("{name}w"), has_savepoint: false };
        let (world, attempt, number) = (Arc::clone(&self.world), self.attempt.clone(), self.number);
        let write = async move {
            let run = Self::numbered(number, world, attempt);
            run.ledger.befalls(number, Fate::Misused);
            run.write(&line).await
        };
        match mistake {
            Mistake::NameTwice { within, is_receipt } => {
                let rows = [name.to_owned(), format!("{name} again")];
                for (index, row) in rows.iter().enumerate() {
                    let call = async {
                        if index == 1 {
                            self.ledger.occurs("name used twice");
                        }
                        let result = if is_receipt {
                            self.attempt.commit_once(name, |receipt| self.transact(row, 1, receipt)).await.map(drop)
                        } else {
                            self.attempt.step(name, |_| self.gateway(name)).await.map(drop)
                        };
                        self.reported(name, result).map(|()| Vec::new())
                    };
                    self.around(within, &format!("{name}{index}"), false, call).await?;
                }
                Ok(if is_receipt { rows.into() } else { Vec::new() })
            }
            Mistake::WriteInReceipt => {
                let row = format!("{name}w");
                let call = self.attempt.commit_once(name, |receipt| async {
                    self.ledger.occurs("write within a receipt");
                    write.await?;
                    self.transact(name, 1, receipt).await
                });
                self.reported(name, call.await).map(|_| vec![name.to_owned(), row])
            }
            Mistake::WriteInOnce { has_transaction, has_step } => {
                let work = move |run: Arc<Self>| async move {
                    run.ledger.occurs("write within a nested Once");
                    run.around(has_step.then_some(Enclosure::Step), "inner", true, write).await
                };
                self.nested(name, has_transaction, work).await
            }
        }
    }

    async fn nested<F>(
        &self,
        key: &str,
        has_transaction: bool,
        work: impl FnOnce(Arc<Self>) -> F + Send + 'static,
    ) -> Rows
    where
        F: Future<Output = Rows> + Send + 'static,
    {
        self.ledger.occurs(if has_transaction { "nested transactional Once" } else { "nested Once" });
        // This run cannot say that it did nothing, because the other one has a record of its own.
        self.has_bare_effect.store(true, SeqCst);
        let (world, (lease, store_timeout)) = (Arc::clone(&self.world), self.world.limits());
        let once = if has_transaction { Once::transactional(world.store()) } else { Once::new(world.store()) };
        let once = once.without_purge();
        let once = if self.ledger.lock().is_resumable { once.resumable().without_search() } else { once };
        let (name, key) = (format!("Once {key}"), format!("{}/{key}", self.attempt.key().as_str()));
        self.ledger.lock().call_begins(self.number, &name, true);
        let ran = once.lease(lease).store_timeout(store_timeout).key("nested", key).run(async move |attempt| {
            let run = Arc::new(Self::begin(world, attempt, true));
            let result = work(Arc::clone(&run)).await;
            run.end(&result).await
        });
        let call = NestedCall(&self.ledger);
        let ran = ran.await;
        drop(call);
        let mut ledger = self.ledger.lock();
        ledger.call_ends(self.number, &name, ran.is_ok());
        if ledger.is_resumable {
            ledger.runs[self.number].has_step |= ran.is_ok();
        }
        ran.map(Ran::into_result).map_err(|_| Failure::Interrupted)
    }
}

/// A nested call leaves resumable work half done, also if `try_join` cancels it, because its run continues.
struct NestedCall<'a>(&'a Ledger);

impl Drop for NestedCall<'_> {
    fn drop(&mut self) {
        let mut ledger = self.0.lock();
        ledger.may_be_unknown |= ledger.is_resumable;
    }
}

fn items(name: &str) -> [String; 3] {
    ["a", "b", "c"].map(|item| format!("{name}{item}"))
}
