//! Steps: calls of other services, whose results later attempts get.

use std::future::ready;

use serde_core::{Serialize, de::DeserializeOwned};

use super::{
    call::{Begun, Call, Phase, WorkGuard},
    enclosing::ENCLOSING,
    keys::step_key,
    work::Scoped,
};
use crate::{
    observe::Event,
    run::{
        journal::Effect,
        rules::{
            result::{ResultType, Value},
            step_error::{Failure, StepError},
        },
        state::{attempt::Attempt, transaction_watch::Part},
    },
    store::{StoreError, TransactionMonitor, monitor::Use, steps::Flag},
};

/// Steps, which never run again once they have finished.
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
    ///     // The first attempt fails here. The second one continues with the same charge.
    ///     if attempt.number() == 1 { Err(StepError::Failed("no label")) } else { Ok(charge) }
    /// }
    ///
    /// let once = Once::new(MemoryStore::new()).resumable();
    /// assert!(once.key("orders", "7001").run(order).await.is_err());
    /// assert_eq!(
    ///     once.key("orders", "7001").run(order).await.unwrap(),
    ///     Ran::Now("ch_1".to_owned())
    /// );
    /// # }
    /// # #[cfg(not(feature = "memory"))]
    /// # fn main() {}
    /// ```
    ///
    /// # If the process dies within a step
    ///
    /// In that case nobody knows whether the step took effect, and the next attempt runs it again. This is why `work`
    /// gets a key. Send it to the gateway, which charges only once for each key. The key has 32 hexadecimal digits,
    /// which the common gateways accept. It is the same for every attempt of a request, and different for each step.
    /// See also [`stable_key`](Self::stable_key).
    ///
    /// # Names
    ///
    /// Give each step of a run its own name of 1 to 255 bytes, even if it is nested in another step or in an item. If
    /// you use a name twice, the second step fails with [`StepError::Changed`] in every attempt. Names can appear in
    /// logs, so leave personal data out.
    ///
    /// The next attempt finds finished steps by their names. If it leaves out a finished step and begins a new one, the
    /// new step may be the old one under another name. So the new step waits for the missing one, and fails with
    /// [`StepError::Changed`] after 5 seconds. So [change a handler](crate::guide::handlers#change-a-handler) with care. Use
    /// [`item`](Self::item) in loops, and [`skip_step`](Self::skip_step) to leave a step out.
    ///
    /// To retry a failed step, call it again with the same name, so it gets the same key. If your handler takes another
    /// path after a failure, such as a second gateway, return the failure as an `Ok` value. The next attempt then takes
    /// the same path.
    ///
    /// With [`recommended`](crate::IdempotencyLayer::recommended) or [`recover`](crate::IdempotencyLayer::recover), a
    /// step counts as soon as it has begun, and each later attempt has to [come back to it](crate::guide::plain#steps-in-plain-mode).
    ///
    /// # Transactions
    ///
    /// A step that uses the [transaction](Self::transaction) of the run counts as finished only if the transaction
    /// commits. Otherwise it runs again. So call a gateway in one step, and write in another or outside of steps.
    ///
    /// A step uses the transaction if it calls `begin` or borrows the guard (`&mut *tx`), or if a spawned task does so
    /// meanwhile. A write through a connection that you borrowed before the step is not noticed, so pass the guard into
    /// the step. The layer logs a warning for each step that could have made such a write.
    ///
    /// A [receipt](Self::commit_once) or a nested `Once` must not use the transaction, because a retry would skip it
    /// even if its writes had been rolled back. If one does, it fails, and the transaction does not commit.
    ///
    /// On SQLite, no step can begin while the transaction is open, because only one connection can write.
    ///
    /// # Results and limits
    ///
    /// A result is stored as JSON, and has to be the same when it is read back, apart from fields that serde skips. All
    /// results of a run together can take up 1 MiB, or the [`response_limit`](crate::IdempotencyLayer::response_limit)
    /// if that is higher. If a result breaks one of these rules, its step counts as finished but returns
    /// [`StepError::BadResult`]. Nothing notices if two untagged variants have the same fields, so give an enum a tag.
    ///
    /// Each step costs one write to the store, or two with `recommended` or `recover`. Each attempt after the first costs
    /// one read. Each write contains all
    /// results of the run, so keep them short, and see [`max_steps`](crate::IdempotencyLayer::max_steps). Results are
    /// stored until the run has a response. After an interruption, they are kept until the work is finished, or without
    /// `recommended` and `recover` for the [retention](crate::IdempotencyLayer::retention).
    ///
    /// If the store is down and [`OnOutage::Proceed`](crate::OnOutage::Proceed) lets a request run anyway, its steps
    /// run, but their results are not stored. In resumable work on a SQL store, they fail.
    ///
    /// # Errors
    ///
    /// See [`StepError`].
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, it is not known whether the step took effect. Unless the step finishes in another
    /// call, the key is not freed, and an error response counts as an interruption.
    pub fn step<'a, T, E, W, F>(
        &'a self,
        name: &str,
        work: W,
    ) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F,
        F: Future<Output = Result<T, E>>,
    {
        self.run_step(name.to_owned(), false, work)
    }

    /// Runs a [`step`](Self::step) for one item of a loop. A later attempt may take the items in any order, and may
    /// leave out those that have finished.
    ///
    /// Take the list from [`decide`](Self::decide), so each attempt comes back to an item whose reply was lost. Name the
    /// item by what identifies it, never by its position. Nothing notices if you rename an item, so it would run again.
    /// An item has the same key and result as a step of its name, and the steps within it are items too.
    ///
    /// ```
    /// use std::io;
    /// use tower_idempotency::{Attempt, StepError};
    /// # async fn open_lines() -> io::Result<Vec<u64>> { Ok(vec![]) }
    /// # async fn refund(_: u64, _: String) -> io::Result<()> { Ok(()) }
    ///
    /// async fn refund_all(attempt: Attempt) -> Result<(), StepError<io::Error>> {
    ///     for line in attempt.decide("lines", open_lines).await? {
    ///         attempt.item(&format!("refund {line}"), |key| refund(line, key)).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// Items are for calls that should all happen. To try one way after another, such as saved cards, use steps. In
    /// resumable work, only other items may begin after a call has failed, and no new step of the same item.
    ///
    /// # Errors
    ///
    /// See [`StepError`].
    pub fn item<'a, T, E, W, F>(
        &'a self,
        name: &str,
        work: W,
    ) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F,
        F: Future<Output = Result<T, E>>,
    {
        self.run_step(name.to_owned(), true, work)
    }

    async fn run_step<T, E, W, F>(&self, name: String, is_item: bool, work: W) -> Result<T, StepError<E>>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(String) -> F,
        F: Future<Output = Result<T, E>>,
    {
        let work = Box::pin(async { work(step_key(&self.id, self.fingerprint, &name)).await });
        let call = match Call::of_step(self, &name, is_item) {
            Ok(Some(call)) => call,
            Ok(None) => return work.await.map_err(StepError::Failed),
            Err(failure) => return Err(failure.widen()),
        };
        let guard = match call.begin_step(ResultType::of::<T>()).await {
            Ok(Begun::Work(guard)) => guard,
            Ok(Begun::Saved(json)) => return call.replay(json),
            Err(failure) => return Err(call.fail(failure)),
        };
        let returned = Scoped::new(work, call.scope(Some(call.watch(Part::Step)), false)).await;
        let (value, saving) = guard.end_step(returned)?;
        call.finish(value, saving.await)
    }
}

impl<'a> Call<'a> {
    /// Returns `None` if the run has no record, so that the work runs unprotected.
    fn of_step(attempt: &'a Attempt, name: &'a str, is_item: bool) -> Result<Option<Self>, Failure> {
        if attempt.refuses_steps {
            return Err(Failure::Store(StoreError::unavailable(
                "this run has no record, so no commit could book what the step does",
            )));
        }
        if !attempt.is_protected() {
            return Ok(None);
        }
        Self::new(attempt, name, is_item, Effect::AnyTime).ok_or(Failure::Lost).map(Some)
    }

    fn begin_step(&self, result: ResultType) -> Phase<'_, Begun<WorkGuard<'_>>> {
        Box::pin(async move {
            if let Some(guard) = self.begin().await? {
                return Ok(Begun::Work(guard));
            }
            if self.run.journal().find(self.name).is_some_and(|step| step.flags.has(Flag::InTransaction)) {
                self.run.engine.warnings.emit(&Event::StepMayBeUndone(&self.attempt.id, self.name));
            }
            self.accept_settled(result).await?;
            self.deliver().await.map(Begun::Saved)
        })
    }

    fn bad_result(&self, flaw: &str) -> Failure {
        Failure::BadResult(format!("the step {:?} has finished, but its result {flaw}", self.name))
    }
}

impl<'a> WorkGuard<'a> {
    /// Returns the value of the work, and the future that saves it.
    // No error of the work is held across an await, so a step is `Send` even with `Box<dyn Error>`.
    fn end_step<T: Value, E>(mut self, returned: (Result<T, E>, Use)) -> Result<(T, Phase<'a, ()>), StepError<E>> {
        self.has_returned = true;
        match returned {
            (_, Use::Foreign) => Err(self.fail(Failure::Changed(TransactionMonitor::MISUSE.to_owned()))),
            (Err(error), _) => Err(self.pass_on(error)),
            (Ok(value), used) => {
                let saving = self.save_result(&value, used);
                Ok((value, saving))
            }
        }
    }

    fn save_result(mut self, value: &dyn Value, used: Use) -> Phase<'a, ()> {
        let call @ Call { run, name, .. } = self.call;
        if used == Use::Own {
            // The commit stores the response, and without it the step has to run again. So there is nothing to save.
            drop(self);
            let mut journal = run.journal();
            journal.flag(name, Flag::Tolerated);
            return Box::pin(ready(journal.deliver(name).map(drop)));
        }
        if used == Use::Unknown || ENCLOSING.try_with(|outer| outer.is_in_receipt).unwrap_or_default() {
            run.journal().flag(name, Flag::InTransaction);
            run.warn_of_transaction_around(Some(name));
        }
        // The user's serialization may panic.
        self.has_returned = false;
        let (json, flaw) = call.encode(value);
        run.journal().finish(name, json);
        self.has_returned = true;
        drop(self);
        Box::pin(async move {
            match (call.deliver().await, flaw) {
                (Ok(_) | Err(Failure::Changed(_)), Some(flaw)) => Err(call.bad_result(&flaw)),
                (delivered, _) => delivered.map(drop),
            }
        })
    }
}
