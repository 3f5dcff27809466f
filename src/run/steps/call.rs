//! One call of a step: find its result, or do its work and save the result.

use std::{sync::Arc, time::Duration};

use serde_core::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

use super::{
    error::{Failure, StepError},
    journal::Next,
    saving::{Steps, unconfirmed},
};
use crate::{
    observe::{self, Event},
    run::{Attempt, Encoded, Engine},
    store::{StoreError, Token, TransactionMonitor},
};

/// The maximum length of a name. Names are stored with the results.
const MAX_NAME_LENGTH: usize = 255;

/// The room for all results of a run, unless the limit for responses is higher.
const RESULTS_LIMIT: usize = 1024 * 1024;

/// How long a new step waits for steps that an earlier attempt has finished and this one has not begun yet. Other tasks
/// of the run may be about to begin them.
const MISSING_STEP_TIMEOUT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The run whose item is being polled. The steps within an item are left out together with it.
    static IN_ITEM: Option<Token>;
}

pub(super) struct Call<'a> {
    pub(super) attempt: &'a Attempt,
    pub(super) engine: &'a Arc<Engine>,
    pub(super) token: Token,
    pub(super) steps: Arc<Steps>,
    pub(super) name: &'a str,
    is_item: bool,
}

/// A step whose work is under way.
pub(super) struct Running<'a> {
    call: &'a Call<'a>,
    pub(super) has_returned: bool,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.call.steps.journal().end(self.call.name, !self.has_returned);
    }
}

impl<'a> Call<'a> {
    /// Returns `None` if the run has ended or has no record.
    pub(super) fn new(attempt: &'a Attempt, name: &'a str, is_item: bool) -> Option<Self> {
        let (engine, token) = (attempt.engine.as_ref()?, attempt.token?);
        let (_, steps) = engine.executions.steps(&attempt.id, token)?;
        let is_item = is_item || IN_ITEM.try_with(|run| *run == Some(token)).unwrap_or_default();
        Some(Self { attempt, engine, token, steps, name, is_item })
    }

    pub(super) fn skip(&self) {
        self.steps.journal().skip(self.name);
    }

    /// Lets the run remember a failure of the engine, because the work may turn it into an error of its own.
    pub(super) fn report<T, E>(&self, result: Result<Result<T, E>, Failure>) -> Result<T, StepError<E>> {
        self.steps.journal().set_failed(self.name, result.is_err());
        if let Err(
            failure @ (Failure::Changed(_) | Failure::BadResult(_) | Failure::TooMany(_) | Failure::NoReceipt(_)),
        ) = &result
        {
            observe::emit(&Event::StepsChanged(&self.attempt.id, &failure.to_string()));
        }
        result.map_err(Failure::widen)?.map_err(StepError::Failed)
    }

    pub(super) async fn run<T, E>(&self, work: impl Future<Output = Result<T, E>>) -> Result<Result<T, E>, Failure>
    where
        T: Serialize + DeserializeOwned,
    {
        let Some(mut running) = self.begin().await? else { return self.decode(&self.deliver().await?).map(Ok) };
        let work = IN_ITEM.scope(self.is_item.then_some(self.token), work);
        let (result, is_in_transaction) = match self.monitor() {
            Some(monitor) => monitor.watch_step(work).await,
            None => (work.await, false),
        };
        let value = match result {
            Ok(value) => value,
            Err(error) => {
                running.has_returned = true;
                return Ok(Err(error));
            }
        };
        if is_in_transaction {
            // The commit stores the response, and without it the step has to run again. So there is nothing to save.
            running.has_returned = true;
            return self.steps.journal().deliver(self.name).map(|_| Ok(value));
        }
        let (json, flaw) = self.encode(&value);
        self.steps.journal().finish(self.name, json);
        running.has_returned = true;
        drop(running);
        match (self.deliver().await, flaw) {
            (Ok(_) | Err(Failure::Changed(_)), Some(flaw)) => Err(self.bad_result(&flaw)),
            (delivered, _) => delivered.map(|_| Ok(value)),
        }
    }

    fn monitor(&self) -> Option<&TransactionMonitor> {
        self.attempt.transaction.get()
    }

    /// Begins the step. Returns `None` if it has finished before.
    pub(super) async fn begin(&self) -> Result<Option<Running<'_>>, Failure> {
        let Self { engine, token, name, .. } = *self;
        let (id, executions) = (&self.attempt.id, &engine.executions);
        if name.is_empty() || name.len() > MAX_NAME_LENGTH {
            let why = format!("the name of a step has 1 to {MAX_NAME_LENGTH} bytes, and this one has {}", name.len());
            return Err(Failure::Changed(why));
        }
        if self.monitor().is_some_and(TransactionMonitor::has_write_lock) {
            const WHY: &str = "in this database, a step has to finish before the transaction begins, because only one \
                               connection can write";
            return Err(Failure::Store(StoreError::rejected(WHY)));
        }
        if self.attempt.is_rerun() {
            self.steps.loaded.get_or_try_init(|| self.load()).await?;
        }
        let (begun, mut is_synced) = (Instant::now(), false);
        loop {
            // Otherwise another run may have finished this step.
            let is_owner = executions.has_lease(id, token) && (is_synced || !executions.is_shared(id, token));
            let next = {
                let mut journal = self.steps.journal();
                match journal.next(name, self.is_item, engine.policy.max_steps)? {
                    Next::Work if journal.unconfirmed.is_some() => return Err(unconfirmed()),
                    Next::Work if is_owner => break journal.begin(name, self.is_item),
                    next => next,
                }
            };
            match next {
                Next::Deliver => return Ok(None),
                Next::Work if is_synced && begun.elapsed() >= engine.policy.store_timeout => {
                    return Err(Failure::Store(StoreError::unavailable("it is slower than the lease allows")));
                }
                Next::Work => {
                    self.save().await?;
                    is_synced = true;
                }
                Next::WaitFor(_) if begun.elapsed() < MISSING_STEP_TIMEOUT => {
                    sleep((begun.elapsed() / 4).max(Duration::from_millis(2))).await;
                    is_synced = false;
                }
                Next::WaitFor(finished) => {
                    return Err(Failure::Changed(format!(
                        "an earlier attempt has finished the step {finished:?}, and this one begins {name:?} without it; \
                         use `Attempt::item` in a loop, or `Attempt::skip_step` to leave a step out"
                    )));
                }
            }
        }
        let running = Running { call: self, has_returned: false };
        // Another thread may have ended the run just before the step was in the journal.
        if executions.runs(id, token) { Ok(Some(running)) } else { Err(Failure::Lost) }
    }

    async fn load(&self) -> Result<(), Failure> {
        Failure::unless_applied(self.engine.read_steps(&self.attempt.id, self.token, &self.steps).await)
    }

    async fn save(&self) -> Result<(), Failure> {
        // In its own task, so that it ends before the run does, even if this future is dropped.
        let (engine, id, token) = (Arc::clone(self.engine), self.attempt.id.clone(), self.token);
        tokio::spawn(async move { engine.save_steps(&id, token).await }).await.unwrap_or(Err(Failure::Lost))
    }

    /// Returns the result of the finished step once it is in the record.
    pub(super) async fn deliver(&self) -> Result<String, Failure> {
        let is_unsaved = || self.steps.journal().unsaved().iter().any(|name| name == self.name);
        if is_unsaved() {
            self.save().await?;
        }
        if is_unsaved() {
            return Err(unconfirmed());
        }
        self.steps.journal().deliver(self.name)?.ok_or_else(|| {
            Failure::Changed(format!(
                "the step {:?} has finished, but its result could not be written as JSON, or was too large",
                self.name
            ))
        })
    }

    /// Returns the JSON that is worth storing, and what is wrong with the result.
    pub(super) fn encode<T: Serialize + DeserializeOwned>(&self, value: &T) -> (Option<String>, Option<String>) {
        let limit = self.engine.policy.response_limit.max(RESULTS_LIMIT);
        match Encoded::of(value) {
            Encoded::Intact(json) | Encoded::Unreadable(json, _)
                if self.steps.journal().size() + json.len() > limit =>
            {
                (None, Some(format!("is too large, because the results of a run have a limit of {limit} bytes")))
            }
            Encoded::Intact(json) => (Some(json), None),
            Encoded::Unreadable(json, _) => (Some(json), Some("cannot be read back from its own JSON".to_owned())),
            Encoded::Changed(_) => (None, Some("comes back from JSON as another value".to_owned())),
            Encoded::Unwritable => (None, Some("cannot be written as JSON".to_owned())),
        }
    }

    pub(super) fn decode<T: DeserializeOwned>(&self, json: &str) -> Result<T, Failure> {
        // Without the text of the error, because that quotes the result, and this is logged.
        serde_json::from_str(json).map_err(|_| {
            Failure::Changed(format!(
                "the result of the finished step {:?} has another type now, or one that cannot read its own JSON",
                self.name
            ))
        })
    }

    fn bad_result(&self, flaw: &str) -> Failure {
        Failure::BadResult(format!("the step {:?} has finished, but its result {flaw}", self.name))
    }
}
