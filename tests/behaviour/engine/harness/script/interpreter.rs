//! Makes the calls of a script, and notes the events of its report.

use std::fmt::Debug;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use support::hooks::Hooked;
use tower_idempotency::Receipt;

use super::syntax::{Block, Entry, FAILURE, Name, Statement, Statement::*, Stop};
use crate::engine::harness::{
    database::{Database, LONGEST_LIST},
    *,
};

const WRITES: [Operation; 4] = [Operation::Claim, Operation::Renew, Operation::Complete, Operation::Release];

/// A process, with its own connection to the store.
#[derive(Clone)]
pub(super) struct Instance {
    scenario: Scenario,
    store: Arc<Faulty<Arc<Hooked<Database>>>>,
}

/// The result of a step, an item or a decision.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Output {
    Unit,
    Text(String),
    #[serde(skip)]
    Unserializable,
}

/// The result of a commit, whose `Err` is a business error.
type Booked = Result<(), ()>;

/// What a block runs in.
#[derive(Clone)]
struct Context {
    instance: Instance,
    attempt: Attempt,
    commit: Option<(Name, Receipt<Booked>)>,
}

impl Instance {
    pub(super) fn of(scenario: Scenario) -> Self {
        Self { store: Arc::new(Faulty::new(scenario.database.clone())), scenario }
    }

    pub(super) fn store(&self) -> Arc<dyn Store> {
        self.store.clone()
    }

    pub(super) fn respond(&self, attempt: Attempt, block: Block) -> BoxFuture<'static, axum::response::Response> {
        let context = self.context(attempt);
        Box::pin(async move {
            match context.run(block).await {
                Ok(()) => StatusCode::CREATED.into_response(),
                Err(Stop::Error(status, outcome)) => (status, outcome, ()).into_response(),
                Err(result) => unreachable!("only a closure can return {result:?}"),
            }
        })
    }

    fn context(&self, attempt: Attempt) -> Context {
        Context { instance: self.clone(), attempt, commit: None }
    }
}

impl Context {
    fn run(&self, block: Block) -> BoxFuture<'_, Result<(), Stop>> {
        Box::pin(async move {
            for statement in block {
                self.execute(*statement).await?;
            }
            Ok(())
        })
    }

    async fn execute(&self, statement: Statement) -> Result<(), Stop> {
        let Self { instance: Instance { scenario, store }, attempt, .. } = self;
        let fail_all = |operation| store.fail_all(operation, Fault::BeforeEffect);
        match statement {
            Step(name, body) => self.end(name, attempt.step(name, |_| self.work(name, body)).await)?,
            Item(name, body) => self.end(name, attempt.item(name, |_| self.work(name, body)).await)?,
            Decide(name, body) => self.end(name, attempt.decide(name, || self.work(name, body)).await)?,
            Commit(name, body) => {
                self.end(name, attempt.commit_once(name, |receipt| self.transact(name, body, receipt)).await)?
            }
            CommitItem(name, body) => {
                self.end(name, attempt.commit_item(name, |receipt| self.transact(name, body, receipt)).await)?
            }
            Nested(key, body) => match self.nest(key, body).await {
                Ok(_) => {}
                Err(OnceError::Failed(stop)) => return Err(stop),
                Err(OnceError::Refused(rejection)) => return Err(self.rejected(key, &rejection)),
                Err(error) => return Err(self.rejected(key, &error)),
            },
            Unpolled(key) => scenario.unpolled.lock().unwrap().push(self.nest(key, &[]).map(drop).boxed()),
            Skip(name) => attempt.skip_step(name),
            Retract(name) => attempt.retract_step(name),
            Read(name) => _ = attempt.step_result::<serde_json::Value>(name).await.unwrap(),
            List => _ = attempt.steps().await.unwrap(),
            End(stop) => return Err(stop),
            Try(body) => match self.run(body).await {
                Err(Stop::Error(..)) => {}
                ended => ended?,
            },
            Do(body) => self.run(body).await?,
            Join(body) => {
                return join_all(body.chunks(1).map(|branch| self.run(branch))).await.into_iter().collect();
            }
            Spawn(body) => _ = tokio::spawn(self.instance.respond(attempt.clone(), body)),
            Sleep(time) => sleep(time).await,
            Timeout(time, body) => match timeout(time, self.run(body)).await {
                Ok(ended) => ended?,
                Err(_) => scenario.note("timed out"),
            },
            SendTransaction => self.send(),
            Arrive(name) => _ = self.arrive(name).await,
            Crash => {
                WRITES.into_iter().for_each(fail_all);
                return Err(FAILURE);
            }
            Retry(body) => {
                end_lease_of(&*scenario.database, &scenario.id()).await;
                let other = Scenario { events: Arc::default(), ..scenario.clone() };
                let report = tokio::spawn(other.attempt(Entry::Handler, body)).await.unwrap();
                scenario.note(format!("retry {{ {report} }}"));
            }
            Outage => WRITES.into_iter().chain([Operation::Lookup]).for_each(fail_all),
            FailAll(operation) => fail_all(operation),
            FailNext(operation, fault) => store.fail_next(operation, fault),
            Heal => store.heal(),
            LoseRecord => {
                let token = scenario.record().await.token;
                assert_eq!(scenario.database.release(&scenario.id(), token).await.unwrap(), Fenced::Applied);
            }
            ClearHeader(name) => scenario.rewrite(name, "").await,
        }
        Ok(())
    }

    async fn work(&self, name: Name, body: Block) -> Result<Output, Stop> {
        self.instance.scenario.note(format!("ran {name}"));
        match self.run(body).await {
            Err(Stop::Unserializable) => Ok(Output::Unserializable),
            Err(Stop::TooLarge) => Ok(Output::Text("x".repeat(LONGEST_LIST))),
            ended => ended.map(|()| Output::Unit),
        }
    }

    async fn transact(&self, name: Name, body: Block, receipt: Receipt<Booked>) -> Result<Booked, Stop> {
        let context = Self { commit: Some((name, receipt)), ..self.clone() };
        match context.work(name, body).await {
            Ok(_) => context.send(),
            Err(Stop::BusinessError) => return Ok(Err(())),
            Err(stop) => return Err(stop),
        }
        context.arrive(name).await.map(Ok)
    }

    fn send(&self) {
        let (name, receipt) = self.commit.as_ref().unwrap();
        self.instance.scenario.sent.lock().unwrap().insert(name, receipt.statement(&Ok(())));
    }

    async fn arrive(&self, name: Name) -> Result<(), Stop> {
        let scenario = &self.instance.scenario;
        let statement = scenario.sent.lock().unwrap().remove(name).expect("`arrive` needs a `send`");
        let has_committed = scenario.database.execute(&scenario.id(), &statement).await;
        has_committed.then(|| scenario.note(format!("committed {name}"))).ok_or(FAILURE)
    }

    fn nest(&self, key: Name, body: Block) -> BoxFuture<'static, Result<Ran<Output>, OnceError<Stop>>> {
        let instance = self.instance.clone();
        let work = async move |attempt| instance.context(attempt).work(key, body).await;
        self.instance.scenario.once.key("nested", key).run(work).boxed()
    }

    fn end<T>(&self, name: Name, result: Result<T, StepError<Stop>>) -> Result<(), Stop> {
        match result {
            Ok(_) => Ok(()),
            Err(StepError::Failed(stop)) => Err(stop),
            Err(error) => Err(self.rejected(name, &error)),
        }
    }

    /// Notes the variant of an error of the layer.
    fn rejected(&self, name: Name, error: &dyn Debug) -> Stop {
        let variant = String::from_iter(format!("{error:?}").chars().take_while(char::is_ascii_alphabetic));
        self.instance.scenario.note(format!("{name} got {variant}"));
        FAILURE
    }
}
