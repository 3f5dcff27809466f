//! Steps whose result is written by a transaction of the application, with any driver.

use serde_core::{Serialize, de::DeserializeOwned};

use super::{
    call::{Begun, Call, Checked, Phase, WorkGuard},
    receipt::{Issue, Issuer, Open, Receipt},
    work::{Scope, Scoped},
};
use crate::{
    observe::Event,
    run::{
        journal::Journal,
        rules::{
            mode::Mode,
            result::Value,
            step_error::{Failure, StepError},
        },
        state::{attempt::Attempt, transaction_watch::Part},
    },
    store::monitor::Use,
};

const NOT_EXECUTED: &str = "its statement was not executed, or not committed in the database of the store";
const NO_STATEMENT: &str = "it returned `Ok` without calling `Receipt::statement`";

/// What the work has returned, without its types.
enum Returned {
    Value,
    /// `Ok(Err(_))`, which is a business error.
    Refusal(Checked),
    Error,
}

/// What has become of the transaction.
enum Transacted {
    /// It has committed or was refused, with this JSON.
    Finished(String),
    /// It has no receipt. The text says why that is a mistake, unless the work has returned an error.
    Unfinished(&'static str),
}

/// Receipts, with which a transaction of your own commits exactly once.
impl Attempt {
    /// Runs a transaction of your own, unless an earlier attempt has committed it, and returns its result.
    ///
    /// You can use any driver, but the transaction must be in the same database as the store. Just before the commit,
    /// execute the [statement](Receipt::statement) for your result. Then your writes and the result commit together,
    /// once for each key. Call `migrate_receipts` on the store at start-up, to create the table for receipts. The
    /// [guide](crate::guide::receipts#other-drivers) has recipes for other drivers.
    ///
    /// ```
    /// # #[cfg(feature = "postgres")] {
    /// use sqlx::{AssertSqlSafe, PgPool, query, query_scalar};
    /// use tower_idempotency::{Attempt, StepError};
    ///
    /// async fn charge(attempt: Attempt, pool: PgPool) -> Result<i64, StepError<sqlx::Error>> {
    ///     attempt.commit_once("charge", async move |receipt| {
    ///         let mut tx = pool.begin().await?;
    ///         let insert = query_scalar("insert into charges default values returning id");
    ///         let id = insert.fetch_one(&mut *tx).await?;
    ///
    ///         let statement = receipt.statement(&id);
    ///         let save = query(AssertSqlSafe(statement.sql)).bind(statement.parameter);
    ///         save.execute(&mut *tx).await?;
    ///         tx.commit().await?;
    ///         Ok(id)
    ///     }).await
    /// }
    /// # }
    /// ```
    ///
    /// With sqlx 0.9, `commit` does all this for you. This is a [`step`](Self::step), with the same rules for names and
    /// results. In a loop, use [`commit_item`](Self::commit_item).
    ///
    /// To refuse, as when the show is sold out, roll back and return `Ok(Err(reason))` without a statement. The refusal
    /// is remembered like a [decision](Self::decide), so no later attempt books what this one goes on to refund.
    ///
    /// After `work` has ended, the result is read from the committed receipt, whatever `work` has returned. So if the
    /// commit succeeded but its reply was lost, you get `Ok` although your driver reported an error. A warning is
    /// logged in that case, because it looks the same as a statement that was executed outside of your transaction by
    /// mistake.
    ///
    /// If `work` has created a statement but no receipt is found, the commit may still be on its way to the database.
    /// So before the layer stores your response, it blocks that commit and looks again. If the commit has happened
    /// after all, or if the layer cannot find out, the client gets [`NotCommitted`](crate::Rejection::NotCommitted) in
    /// place of your response, and its retry continues the work. If your response is a 5xx or 408 without an
    /// [`Outcome`](crate::Outcome), the run counts as interrupted without this check.
    ///
    /// # Errors
    ///
    /// Fails with [`StepError::NoReceipt`] if the store keeps no receipts, if `work` returns `Ok` without having
    /// committed one, or if it uses the [transaction of the run](Self::transaction). Fails with [`StepError::Store`] if
    /// the run is not [protected](Self::is_protected). See [`StepError`] for the other errors.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, any statement that the receipt creates afterwards fails. A statement that it has
    /// created before may still commit, and the layer checks for that as described above.
    pub fn commit_once<'a, T, E, W, F>(
        &'a self,
        name: &str,
        work: W,
    ) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(Receipt<T>) -> F,
        F: Future<Output = Result<T, E>>,
    {
        self.run_receipt(name.to_owned(), false, work)
    }

    /// Runs [`commit_once`](Self::commit_once) for one item of a loop. As with [`item`](Self::item), a later attempt
    /// may take the items in any order, and may leave some out. So name the item by what identifies it.
    ///
    /// Each item costs the same, however many there are, whether you run them in sequence or at the same time.
    ///
    /// ```
    /// use tower_idempotency::{Attempt, Receipt, StepError};
    /// # async fn book_refund(_: u64, _: Receipt<()>) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn refund_all(
    ///     attempt: Attempt,
    ///     lines: Vec<u64>,
    /// ) -> Result<(), StepError<std::io::Error>> {
    ///     for line in lines {
    ///         let name = format!("refund {line}");
    ///         attempt.commit_item(&name, |receipt| book_refund(line, receipt)).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails as `commit_once` does.
    pub fn commit_item<'a, T, E, W, F>(
        &'a self,
        name: &str,
        work: W,
    ) -> impl Future<Output = Result<T, StepError<E>>> + use<'a, T, E, W, F>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(Receipt<T>) -> F,
        F: Future<Output = Result<T, E>>,
    {
        self.run_receipt(name.to_owned(), true, work)
    }

    async fn run_receipt<T, E, W, F>(&self, name: String, is_item: bool, work: W) -> Result<T, StepError<E>>
    where
        T: Serialize + DeserializeOwned,
        W: FnOnce(Receipt<T>) -> F,
        F: Future<Output = Result<T, E>>,
    {
        let call = match Call::with_receipt(self, &name, is_item) {
            Ok(call) => call,
            Err(failure) => return Err(failure.widen()),
        };
        let guard = match call.begin_receipt().await {
            Ok(Begun::Work(guard)) => guard,
            Ok(Begun::Saved(json)) => return call.replay(json),
            Err(failure) => return Err(call.fail(failure)),
        };
        let (issuer, open, scope) = call.open_receipt();
        let work = Box::pin(async { call.split(work(issuer.into_receipt()).await) });
        let ((returned, error), used) = Scoped::new(work, scope).await;
        match (call.end_receipt(guard, open, returned, used).await, error) {
            (Ok(Transacted::Finished(json)), _) => call.replay(json),
            (Ok(Transacted::Unfinished(_)), Some(error)) => call.report(Ok(Err(error))),
            (Ok(Transacted::Unfinished(why)), None) => Err(call.fail(call.no_receipt(why))),
            (Err(failure), _) => Err(call.fail(failure)),
        }
    }
}

impl<'a> Call<'a> {
    fn begin_receipt(&self) -> Phase<'_, Begun<WorkGuard<'_>>> {
        Box::pin(async move {
            if let Some(guard) = self.begin_transaction().await? {
                return Ok(Begun::Work(guard));
            }
            self.deliver().await.map(Begun::Saved)
        })
    }

    fn open_receipt(&self) -> (Issuer, Open, Scope<'a>) {
        let watch = self.watch(Part::Receipt);
        let (issuer, open) = Issuer::new(self, &watch);
        (issuer, open, self.scope(Some(watch), self.run.engine.policy.mode == Mode::Resumable))
    }

    /// Drops the value of the work, because the result is read from the receipt.
    fn split<T: Value, E>(&self, result: Result<T, E>) -> (Returned, Option<E>) {
        match result {
            Ok(value) if value.is_refusal() => (Returned::Refusal(self.encode(&value)), None),
            Ok(_) => (Returned::Value, None),
            Err(error) => (Returned::Error, Some(error)),
        }
    }

    /// Learns from the store whether the transaction has committed.
    fn end_receipt<'c>(
        &'c self,
        mut guard: WorkGuard<'c>,
        open: Open,
        returned: Returned,
        used: Use,
    ) -> Phase<'c, Transacted> {
        let issue = open.close();
        self.run.journal().end_transaction(self.name);
        if used == Use::Foreign && matches!(issue, Issue::Issued) {
            self.run.journal().void(self.name);
        }
        Box::pin(async move {
            // Also without a statement, because the work may have failed on what another run has committed.
            let read = self.run.read_receipt(&self.attempt.stable_key(self.name)).await;
            guard.has_returned = true;
            Failure::unless_applied(read)?;
            if used == Use::Foreign {
                let _ = self.save(Journal::is_unsaved).await;
                return Err(self.misused());
            }
            if !self.run.journal().is_finished(self.name) {
                let refusal = match (issue, returned) {
                    (Issue::Refused(failure), _) => return Err(failure),
                    (Issue::Refusal(refusal), Returned::Error) | (_, Returned::Refusal(refusal)) => refusal,
                    (Issue::Issued, _) => return Ok(Transacted::Unfinished(NOT_EXECUTED)),
                    _ => return Ok(Transacted::Unfinished(NO_STATEMENT)),
                };
                return self.refuse(guard, refusal).await.map(Transacted::Finished);
            }
            if used == Use::Unknown {
                self.run.warn_of_transaction_around(Some(self.name));
            }
            if matches!(returned, Returned::Error) {
                self.run.engine.warnings.emit(&Event::ReceiptOverError(&self.attempt.id, self.name));
            }
            drop(guard);
            self.deliver().await.map(Transacted::Finished)
        })
    }
}
