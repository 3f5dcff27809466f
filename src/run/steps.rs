//! Steps: the parts of a run that never run again once they have finished.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde_core::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{Mutex as AsyncMutex, OnceCell},
    time::{Instant, sleep},
};

use super::{
    Engine,
    writes::{FIRST_PAUSE, Reclaimed},
};
use crate::{
    fingerprint::Digest,
    observe::{self, Event},
    response::StoredResponse,
    run::Attempt,
    store::{Fenced, RecordId, StoreError, StoredStep, Token, steps::encode},
};

/// The maximum length of a name. Names are stored with the results.
const LONGEST_NAME: usize = 255;

/// How long a new step waits for steps that an earlier attempt has finished and this one has not begun yet. Other tasks
/// of the run may be about to begin them.
const PATIENCE: Duration = Duration::from_secs(5);

/// The steps of one run. The record keeps them as soon as one has finished.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// In the order in which they began.
    list: Mutex<Vec<Step>>,
    /// Set when the steps of earlier runs are in the list.
    earlier: OnceCell<()>,
    /// Held while the list is being written, so that no older list replaces a newer one.
    writing: AsyncMutex<()>,
}

#[derive(Debug)]
struct Step {
    name: String,
    progress: Progress,
    /// Whether this attempt has begun it, or a step that contained it.
    is_seen: bool,
    /// Whether it has finished in this attempt.
    is_own: bool,
    /// Whether this attempt has received its result.
    is_used: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Begun,
    Running,
    /// The place in the order in which steps finished, and the result as JSON, if it can be written as JSON.
    Finished(usize, Option<String>),
}

/// What to do when a step begins.
enum Begin {
    Work,
    /// It has finished, with this result.
    Done(Option<String>),
    /// Wait for the step with this name.
    Wait(String),
}

impl Attempt {
    /// Runs a part of the work that must not be repeated, such as a call to a payment gateway, and stores its result.
    ///
    /// If the run is interrupted later, the next attempt gets this result, and the step does not run again.
    ///
    /// ```
    /// # #[cfg(feature = "memory")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// use tower_idempotency::{Attempt, MemoryStore, Once, Ran, StepError};
    ///
    /// async fn charge(key: String) -> Result<String, &'static str> {
    ///     println!("the gateway charges the customer, once for each key: {key}");
    ///     Ok("ch_1".into())
    /// }
    ///
    /// async fn order(attempt: Attempt) -> Result<String, StepError<&'static str>> {
    ///     let charge = attempt.step("charge", charge).await?;
    ///     // Something goes wrong in the first attempt. The second one continues here, with the same charge.
    ///     if attempt.number() == 1 { Err(StepError::Failed("no label")) } else { Ok(charge) }
    /// }
    ///
    /// let once = Once::new(MemoryStore::new());
    /// assert!(once.key("orders", "7001").run(order).await.is_err());
    /// assert_eq!(once.key("orders", "7001").run(order).await.unwrap(), Ran::Now("ch_1".to_owned()));
    /// # }
    /// # #[cfg(not(feature = "memory"))]
    /// # fn main() {}
    /// ```
    ///
    /// # If the process dies within a step
    ///
    /// Then nobody knows whether the step took effect, and the next attempt runs it again. So send the key of the step
    /// to the gateway, which charges only once for each key. The key has 32 hexadecimal digits, which the common
    /// gateways accept. It is the same for every attempt of a request, and different for each step.
    ///
    /// # Names
    ///
    /// Give each step of a run its own name of 1 to 255 bytes, for example `format!("refund {item}")` in a loop. Names
    /// can appear in logs, so leave personal data out.
    ///
    /// The next attempt finds finished steps by their names. If it skips one and begins a new step, it gets
    /// [`StepError::Changed`] after 5 seconds, because the finished step may have been renamed. So before you rename
    /// steps, let interrupted runs finish.
    ///
    /// To retry a failed step, call it again with the same name, so it gets the same key. If your handler takes another
    /// path after a failure, such as a second gateway, return the failure as an `Ok` value. The next attempt then takes
    /// the same path.
    ///
    /// # Transactions
    ///
    /// In a [transactional](crate::IdempotencyLayer::transactional) run, finish the steps before you begin the
    /// transaction. On SQLite, a step fails otherwise, because only one connection can write.
    ///
    /// # Costs
    ///
    /// Each step costs one write to the store, and each attempt after the first costs one read. Each write contains all
    /// results of the run, so keep them short. For example, return the ID of a charge, not a document. Results are
    /// stored until the run has a response, and after an interruption for the
    /// [retention](crate::IdempotencyLayer::retention).
    ///
    /// Without a store that responds, a layer with [`OnOutage::Proceed`](crate::OnOutage::Proceed) runs the steps and
    /// keeps no results.
    ///
    /// # Errors
    ///
    /// See [`StepError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, it is not known whether the step took effect, as if the process had died.
    pub async fn step<T, E, W, F>(&self, name: &str, work: W) -> Result<T, StepError<E>>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F,
        F: Future<Output = Result<T, E>>,
    {
        let key = self.step_key(name);
        let (Some(engine), Some(token)) = (&self.engine, self.token) else {
            return work(key).await.map_err(StepError::Failed);
        };
        #[cfg(feature = "sqlite")]
        if self.transaction.get::<crate::SqliteTransaction>().is_some_and(crate::SqliteTransaction::is_open) {
            const WHY: &str =
                "on SQLite, a step has to finish before the transaction begins, because only one connection can write";
            return Err(StepError::Store(StoreError::rejected(WHY)));
        }
        let changed = |why: String| {
            observe::emit(&Event::StepsChanged(&self.id, &why));
            StepError::Changed(why)
        };
        let (_, steps) = engine.executions.steps(&self.id, token).ok_or(StepError::Lost)?;
        if self.number > 1 || engine.executions.is_shared(&self.id, token) {
            steps.earlier.get_or_try_init(|| engine.read_steps(&self.id, token, &steps)).await.map_err(Broken::emit)?;
        }
        let keep = || {
            // In its own task, so that it ends before the run does, even if this future is dropped.
            let (engine, id) = (Arc::clone(engine), self.id.clone());
            let kept = tokio::spawn(async move { engine.keep(&id, token).await });
            async { kept.await.unwrap_or(Err(Broken::Lost)).map_err(Broken::emit) }
        };
        if let Some(done) = steps.begin(name).await.map_err(changed)? {
            if steps.is_own(name) {
                // An earlier try was dropped while its result was being written.
                keep().await?;
            }
            steps.use_result(name);
            let Some(json) = done else {
                return Err(changed(format!(
                    "the step {name:?} has finished, but its result could not be written as JSON"
                )));
            };
            // Without the text of the error, because that quotes the result, and this is logged.
            let other = |_| changed(format!("the result of the finished step {name:?} has another type now"));
            return serde_json::from_str(&json).map_err(other);
        }
        let running = Running { steps: &steps, name };
        let result = work(key).await.map_err(StepError::Failed)?;
        steps.finish(name, serde_json::to_string(&result).ok());
        drop(running);
        keep().await?;
        steps.use_result(name);
        Ok(result)
    }

    /// Returns the key of a step for another service. A corrected request has another one.
    fn step_key(&self, name: &str) -> String {
        let run = Digest::of_two(self.scope().as_str().as_bytes(), self.key().as_str().as_bytes()).digits(64);
        let run = Digest::of_two(run.as_bytes(), self.fingerprint.as_bytes()).digits(64);
        Digest::of_two(run.as_bytes(), name.as_bytes()).digits(32)
    }
}

/// A step whose work is under way. If it fails or is dropped, it may begin again.
struct Running<'a> {
    steps: &'a Steps,
    name: &'a str,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let mut list = self.steps.lock();
        let step = list.iter_mut().find(|step| step.name == self.name && step.progress == Progress::Running);
        if let Some(step) = step {
            step.progress = Progress::Begun;
        }
    }
}

impl Steps {
    /// Begins a step. If it has finished before, returns its result.
    async fn begin(&self, name: &str) -> Result<Option<Option<String>>, String> {
        if name.is_empty() || name.len() > LONGEST_NAME {
            return Err(format!("the name of a step has 1 to {LONGEST_NAME} bytes, and this one has {}", name.len()));
        }
        let begun = Instant::now();
        loop {
            match self.try_begin(name)? {
                Begin::Work => return Ok(None),
                Begin::Done(result) => return Ok(Some(result)),
                Begin::Wait(_) if begun.elapsed() < PATIENCE => sleep(Duration::from_millis(5)).await,
                Begin::Wait(finished) => {
                    return Err(format!(
                        "an earlier attempt has finished the step {finished:?}, and this one begins {name:?} without it"
                    ));
                }
            }
        }
    }

    fn try_begin(&self, name: &str) -> Result<Begin, String> {
        let mut list = self.lock();
        if let Some(place) = list.iter().position(|step| step.name == name) {
            let step = &mut list[place];
            let (order, result) = match &step.progress {
                Progress::Finished(order, result) if !step.is_used => (*order, result.clone()),
                Progress::Begun => {
                    (step.progress, step.is_seen) = (Progress::Running, true);
                    return Ok(Begin::Work);
                }
                Progress::Running | Progress::Finished(..) => {
                    return Err(format!("this run has two steps with the name {name:?}; give each its own"));
                }
            };
            // Steps within this one will not begin again.
            for step in &mut list[place..] {
                step.is_seen |= matches!(step.progress, Progress::Finished(other, _) if other <= order);
            }
            return Ok(Begin::Done(result));
        }
        // A new step begins after those that have finished, unless one of them has another name now.
        let is_missing = |step: &&Step| !step.is_seen && matches!(step.progress, Progress::Finished(..));
        if let Some(missing) = list.iter().find(is_missing) {
            return Ok(Begin::Wait(missing.name.clone()));
        }
        list.push(Step {
            name: name.to_owned(),
            progress: Progress::Running,
            is_seen: true,
            is_own: false,
            is_used: false,
        });
        Ok(Begin::Work)
    }

    fn finish(&self, name: &str, result: Option<String>) {
        let mut list = self.lock();
        let order = list.iter().filter(|step| matches!(step.progress, Progress::Finished(..))).count();
        // A line of the record has no other line breaks. In JSON, they are nothing but space.
        let result = result.map(|json| json.replace(['\n', '\r'], " "));
        if let Some(step) = list.iter_mut().find(|step| step.name == name) {
            (step.progress, step.is_own) = (Progress::Finished(order, result), true);
        }
    }

    fn is_own(&self, name: &str) -> bool {
        self.lock().iter().any(|step| step.name == name && step.is_own)
    }

    fn use_result(&self, name: &str) {
        if let Some(step) = self.lock().iter_mut().find(|step| step.name == name) {
            step.is_used = true;
        }
    }

    /// Returns what the record keeps: a line for each step, with its name, and if it has finished, its place in that order
    /// and its result. `None` if no step has finished.
    pub(super) fn stored(&self) -> Option<StoredResponse> {
        let list = self.lock();
        list.iter().find(|step| matches!(step.progress, Progress::Finished(..)))?;
        Some(encode(list.iter().map(|step| {
            let (order, result) = match &step.progress {
                Progress::Begun | Progress::Running => (None, None),
                Progress::Finished(order, result) => (Some(*order), result.clone()),
            };
            StoredStep { name: step.name.clone(), order, result }
        })))
    }

    /// Waits until no step is being written.
    pub(super) async fn written(&self) {
        drop(self.writing.lock().await);
    }

    /// Adds the steps of other runs.
    fn read(&self, stored: Vec<StoredStep>) {
        let mut list = self.lock();
        for StoredStep { name, order, result } in stored {
            let progress = order.map_or(Progress::Begun, |order| Progress::Finished(order, result));
            match list.iter_mut().find(|step| step.name == name) {
                Some(step) if step.progress == Progress::Begun => step.progress = progress,
                Some(_) => {}
                None => list.push(Step { name, progress, is_seen: false, is_own: false, is_used: false }),
            }
        }
    }

    // A panic cannot leave it in an inconsistent state, because only methods of lists run under the lock.
    fn lock(&self) -> MutexGuard<'_, Vec<Step>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why the steps of a run cannot be read or written.
pub(super) enum Broken {
    Lost,
    Store(StoreError),
}

impl Broken {
    fn emit<E>(self) -> StepError<E> {
        match self {
            Self::Lost => StepError::Lost,
            Self::Store(error) => StepError::Store(error),
        }
    }
}

impl Engine {
    /// Reads the steps that earlier attempts have finished.
    async fn read_steps(&self, id: &RecordId, token: Token, steps: &Steps) -> Result<(), Broken> {
        let record = self.with_timeout("lookup", self.store.lookup(id)).await.map_err(Broken::Store)?;
        match record.filter(|record| record.token == token) {
            None => Err(Broken::Lost),
            Some(record) => record.decode_steps().map(|stored| steps.read(stored)).map_err(Broken::Store),
        }
    }

    /// Writes the finished steps of a run. Repeats this for at most the time limit of one call.
    pub(super) async fn keep(&self, id: &RecordId, token: Token) -> Result<(), Broken> {
        let steps = self.executions.used_steps(id, token).ok_or(Broken::Lost)?;
        let _writing = steps.writing.lock().await;
        // Read after the wait, because the run may have ended in the meantime.
        let (claim, _) = self.executions.steps(id, token).ok_or(Broken::Lost)?;
        let begun = Instant::now();
        loop {
            // Another run may have finished more of them. If it has the record, the renewal finds out.
            if self.executions.is_shared(id, token)
                && let Err(error @ Broken::Store(_)) = self.read_steps(id, token, &steps).await
            {
                return Err(error);
            }
            let stored = steps.stored();
            let written = self.with_timeout("renew", self.store.renew(id, token, claim.lease, stored.as_ref())).await;
            match written {
                Ok(Fenced::Applied) => return Ok(()),
                Ok(Fenced::Lost) => match self.recover(id, &claim).await {
                    Ok(Reclaimed::Ours) => {}
                    Ok(Reclaimed::Taken | Reclaimed::Over) => return Err(Broken::Lost),
                    Err(error) => return Err(Broken::Store(error)),
                },
                Err(error) if error.is_rejected() || begun.elapsed() >= self.policy.store_timeout => {
                    return Err(Broken::Store(error));
                }
                Err(_) => sleep(FIRST_PAUSE).await,
            }
        }
    }
}

/// The reason why [`Attempt::step`] has no result.
///
/// With the feature `axum`, a handler can return it with `?`. For [`Failed`](Self::Failed), the client gets the
/// response of your own error, which decides what a retry gets. After any other error, a retry continues where this
/// attempt stopped.
#[derive(Debug)]
#[non_exhaustive]
pub enum StepError<E> {
    /// The step returned this error. The next attempt runs it again.
    Failed(E),
    /// The step did not run, because it does not fit the steps of an earlier attempt, or its name is invalid or used
    /// twice. For example, a step was renamed, or its result has another type now. The text says why. With the feature
    /// `tracing`, it is also logged.
    ///
    /// If you have changed the steps, run the earlier version of your program until its runs are finished, or
    /// [settle](crate::IdempotencyLayer::settle) the key.
    Changed(String),
    /// The run has ended, or another run has taken over its key because this one was paused for too long.
    Lost,
    /// The store could not read or write the result. If the step ran, the next attempt may run it again.
    Store(StoreError),
}

impl<E: fmt::Display> fmt::Display for StepError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failed(error) => error.fmt(f),
            Self::Changed(why) => f.write_str(why),
            Self::Lost => f.write_str("the run has ended, or another one has taken over its key"),
            Self::Store(error) => write!(f, "the store could not read or write the steps of this run: {error}"),
        }
    }
}

impl<E: fmt::Debug + fmt::Display> std::error::Error for StepError<E> {}
